import django
from django.core.cache import cache

from .models import Post

if django.VERSION >= (6, 0):
    from django.tasks import task
else:
    from django_tasks import task


@task
def count_words(post_id):
    post = Post.objects.get(pk=post_id)
    post.words = len(post.text.split())
    post.save(update_fields=["words"])  # A full save would write back an old like_count.
    cache.delete("latest")
