"""The site's console."""

import rehearsal.sites.django_site.wsgi  # noqa: F401
from rehearsal.sites.common import console

console()
