"""A request to a local server that may not be ready."""

import urllib.error
import urllib.request

from tests.support.patience import PATIENCE


def fetch(url):
    """Return the body of a successful response, or None."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(url, timeout=PATIENCE) as response:
            return response.read()
    except urllib.error.HTTPError as error:
        error.close()  # it warns otherwise
    except OSError:
        pass
    return None
