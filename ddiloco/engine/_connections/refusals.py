"""Names the cause of the replies with which S3-compatible servers refuse us."""

import re
import urllib.parse

from ddiloco.engine._connections import errors, s3

# CoreWeave's code, and the words of other servers.
_PATH_STYLE = re.compile(r"PathStyleRequest|virtual[- ]?(host|style)", re.I)
_REDIRECTS = ("301", "302", "303", "307", "308")


def explain(message: str, url: str, *, is_conditional: bool) -> str:
  """The cause of an error and its remedy, as sentences; empty if unknown.

  Args:
    message: TensorStore's error.
    url: The store's URL.
    is_conditional: Whether the request was a conditional write.
  """
  status = errors.http_status(message)
  if not url.startswith("s3:") or not status:
    return ""
  if status == "501" and is_conditional:
    return (
      "The server does not support conditional writes, without which two "
      "syncers could commit the same round. Use a store that does"
    )
  if re.search("PermanentRedirect|AuthorizationHeaderMalformed", message):
    return "The bucket may be in another region. Set region=NAME in the URL"
  if status in _REDIRECTS:
    return (
      "The server answers with a redirect, which TensorStore does not follow. "
      "Use the address that it redirects to, or another store if it redirects "
      "reads to a cache, as Hugging Face's buckets do"
    )
  other_url = _move_bucket_to_host(url)
  if _PATH_STYLE.search(message):
    form = other_url or "s3:///PREFIX?endpoint=https://BUCKET.HOST"
    return f"The server needs the bucket in its host name. Use '{form}'"
  if status == "403" and other_url:
    # Tigris documents the requirement, but no error code for it.
    return (
      "Check that the credentials are for this server. If it needs the bucket "
      f"in its host name, as Tigris does, use '{other_url}'"
    )
  return ""


def _move_bucket_to_host(url: str) -> str:
  """The virtual-hosted form of a URL; empty if it has none, or is one."""
  parts, server = urllib.parse.urlsplit(url), s3.find_server(url)
  host = server.endpoint and s3.add_to_host(parts.netloc, server.endpoint)
  return host and s3.make_url("", parts.path, host, server.region)
