"""The models of the Django site in ``benches.clients.django_likes``."""
