from django.contrib import admin

from .models import Comment, Post

admin.site.register(Post, list_display=["text", "like_count"], readonly_fields=["like_count"])
admin.site.register(Comment, list_display=["text", "post"])
