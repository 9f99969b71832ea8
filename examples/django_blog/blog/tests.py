from django.test import TestCase

from fencepost.testing.django import FencepostTestMixin

from .models import Post


class BlogTests(FencepostTestMixin, TestCase):
    @classmethod
    def setUpTestData(cls):
        cls.post = Post.objects.create(text="Hello")

    def test_like_survives_an_edit(self):
        self.client.post(f"/{self.post.pk}/like", {"like": ""})
        self.post.save()
        self.assertContains(self.client.get("/"), "Unlike (1)")
        self.assertQuerySetEqual(Post.objects.values_list("like_count"), [(1,)])

    def test_publish(self):
        page = self.client.post("/", {"text": "Second"}, follow=True)
        self.assertContains(page, "Like (0)", count=2)
