"""Entry points. They parse flags and call the library; no logic here.

The project imports this folder as `ddiloco._launch`, so its modules import each
other with relative imports. This file runs only for the name `launch`.
"""

import pkgutil

from ddiloco import _shipped

# Python prefers this package to a user's folder `launch/` without __init__.py.
__path__ = pkgutil.extend_path(__path__, __name__)
_shipped.alias_launch_modules()
