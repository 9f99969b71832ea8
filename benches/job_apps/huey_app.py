"""huey without results. It removes a job from the server before running it."""

from huey import RedisHuey

from benches.job_apps import DELAY, url, work

app = RedisHuey(url=url(), results=False)
send = app.task()(work)


def send_later(kind: str, id: int) -> None:
    send.schedule((kind, id), delay=DELAY)
