"""Studies and measurements; each folder says how to run it.

The project imports this folder as `ddiloco._experiments`, so its modules import
each other with relative imports. Config files are loaded by path, and use
`ddiloco.configs` instead.
"""

import pkgutil

# Python prefers this package to a user's folder without __init__.py.
__path__ = pkgutil.extend_path(__path__, __name__)
