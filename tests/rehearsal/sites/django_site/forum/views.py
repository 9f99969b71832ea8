"""The actions for votes and emoji."""

from fencepost.integrations.django.likes import get_reactions
from rehearsal.sites.common import action, vote_answer
from rehearsal.sites.django_site.forum.models import Emoji

KINDS = {"up": True, "down": False}

votes = get_reactions("votes")
reactions = get_reactions("emoji")


@action
def vote(post, user, choice):
    result = votes.react(post, user, KINDS[choice]) if choice else votes.unreact(post, user)
    return vote_answer(result, KINDS)


@action
def vote_page(posts, user):
    return [vote_answer(status, KINDS) for status in votes.status_many(posts, user).values()]


@action
def check_votes():
    votes.check(on_down="log")


@action
def react(post, user, emoji):
    return reactions.react(post, user, Emoji.objects.get(pk=emoji)).total


@action
def emoji_counts(post):
    return dict(reactions.status(post).counts)


@action
def delete_emoji(emoji):
    Emoji.objects.get(pk=emoji).delete()
