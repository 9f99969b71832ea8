from integrations.django_project.admin_site import admin_site, open_page

__all__ = ["admin_site", "open_page"]
