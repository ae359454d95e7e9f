"""The Python cases of test_backlogs.py: backlog.py huey|saq|rq HOST PORT JOBS TIMEOUT_SECONDS fill|work.

`work` prints how many seconds the library's call took.
"""

import asyncio
import contextlib
import datetime
import sys
import time
import uuid

import huey
import redis
import redis.asyncio
import rq
import saq
from saq.queue.redis import RedisQueue

case, host, port, jobs, timeout, phase = sys.argv[1:]
JOBS, BATCH = int(jobs), 500
URL = f"redis://{host}:{port}?socket_timeout={timeout}"
client = redis.from_url(URL)


def batches():
    return (range(first, min(first + BATCH, JOBS)) for first in range(0, JOBS, BATCH))


@contextlib.contextmanager
def timed():
    began = time.monotonic()
    yield
    print(time.monotonic() - began)


class Huey:
    """The scheduler takes all due tasks at once. They have 2 KB each, and differ in only a few bytes."""

    def __init__(self):
        self.huey, self.ran = huey.RedisHuey("mail", url=URL), []
        self.remind = self.huey.task(name="remind")(lambda number, text: self.ran.append(number))

    def fill(self):
        due, storage = datetime.datetime.now() - datetime.timedelta(days=2), self.huey.storage
        for batch in batches():
            tasks = (self.remind.s(number, "Your week in review. " * 90, eta=due) for number in batch)
            client.zadd(storage.schedule_key, {self.huey.serialize_task(task): storage.convert_ts(due) for task in tasks})

    def work(self):
        tasks = []
        with timed():
            while client.exists(f"{self.huey.storage.schedule_key}:held"):
                tasks += self.huey.read_schedule()
                time.sleep(0.1)
            tasks += self.huey.read_schedule()
        for task in tasks:
            task.execute()
        assert sorted(self.ran) == list(range(JOBS)), f"{len(self.ran)} tasks ran"
        assert self.huey.scheduled_count() == 0


class Saq:
    """The scheduler moves all due jobs to the queue, with two commands per job."""

    def __init__(self):
        self.queue = RedisQueue(redis.asyncio.from_url(URL))

    def key(self, number):
        return str(uuid.uuid5(uuid.NAMESPACE_OID, str(number)))

    def fill(self):
        due = int(time.time()) - 60
        for batch in batches():
            jobs = [saq.Job("remind", {"number": number}, self.queue, self.key(number), scheduled=due) for number in batch]
            client.mset({job.id: self.queue.serialize(job) for job in jobs})
            client.zadd(self.queue.namespace("incomplete"), {job.id: due for job in jobs})

    def work(self):
        asyncio.run(self.schedule())

    async def schedule(self):
        with timed():
            scheduled = await self.queue.schedule()
        queued = [job.decode() for batch in batches() for job in client.lrange(self.queue.namespace("queued"), batch[0], batch[-1])]
        assert scheduled == queued == sorted(self.queue.job_id(self.key(number)) for number in range(JOBS))
        assert await self.queue.count("queued") == JOBS
        assert client.zcount(self.queue.namespace("incomplete"), 1, "+inf") == 0
        assert (await self.queue.dequeue(1)).id == queued[0]
        await self.queue.disconnect()


class Rq:
    """`Queue.empty` deletes all jobs, with three commands per job."""

    def __init__(self):
        self.queue = rq.Queue("mail", connection=client)

    def fill(self):
        # Copying one real job is much cheaper than enqueueing each.
        template = self.queue.enqueue("builtins.print", "Your week in review.")
        for batch in batches():
            ids, pipeline = [str(uuid.uuid4()) for _ in batch], client.pipeline(transaction=False)
            for job_id in ids:
                pipeline.copy(template.key, template.key_for(job_id))
            pipeline.rpush(self.queue.key, *ids).execute()
        template.delete()

    def work(self):
        keys = client.dbsize()
        with timed():
            deleted = self.queue.empty()
        assert (deleted, self.queue.count) == (JOBS, 0), f"{deleted} jobs were deleted"
        assert keys - client.dbsize() == JOBS + 1, "only the jobs and their list are gone"


getattr({"huey": Huey, "saq": Saq, "rq": Rq}[case](), phase)()
