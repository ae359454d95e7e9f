"""A distributed lock: three workers take turns. Needs `pip install redis`.

Each worker reads a number, works for a moment, and stores the number plus one. Without the lock,
workers would overwrite each other's results.
"""

import threading
import time

import redis

WORKERS, TURNS = 3, 20

# The proxy that `pontoon up` starts.
client = redis.Redis(port=7000)


def work(worker):
    for _ in range(TURNS):
        # If a worker dies, the others continue after 10 seconds.
        with client.lock("turn", timeout=10):
            number = int(client.get("number") or 0) + 1
            time.sleep(0.1)
            client.set("number", number)
            print(f"worker {worker}: {number}")


client.delete("number")
workers = [threading.Thread(target=work, args=[worker]) for worker in range(WORKERS)]
for worker in workers:
    worker.start()
for worker in workers:
    worker.join()
number = int(client.get("number"))
print(f"{number} of {WORKERS * TURNS} turns counted:", "correct" if number == WORKERS * TURNS else "WRONG")
