import django

from .models import Post

if django.VERSION >= (6, 0):
    from django.tasks import task
else:
    from django_tasks import task


@task
def count_words(post_id):
    if post := Post.objects.filter(pk=post_id).first():
        post.words = len(post.text.split())
        post.save(update_fields=["words"])
