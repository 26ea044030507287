"""Celery tasks, and the commands `send` and `collect`. Broker and results are directories."""

import os
import sys
from pathlib import Path

from celery import Celery
from celery.signals import worker_init
from coracle_kv import Client, InvalidArgumentError
from faults import lose_leader

TASKS = 60
INCREMENTS_PER_TASK = 10

for directory in ("broker", "results"):
    Path(directory).mkdir(exist_ok=True)
app = Celery("celery_tasks", broker="filesystem://", backend=Path("results").resolve().as_uri())
app.conf.update(
    accept_content=["pickle"],
    broker_transport_options={"data_folder_in": "broker", "data_folder_out": "broker"},
    result_serializer="pickle",
    task_serializer="pickle",
    worker_enable_remote_control=False,
    # With a limit, this broker pauses for two seconds each time it is reached.
    worker_prefetch_multiplier=0,
)
kv = Client(os.environ["SEEDS"])


@worker_init.connect
def use_before_fork(**_):
    kv.put("text", "not a number")


@app.task(name="count")
def count(pickled, loses_leader):
    counts = []
    for step in range(INCREMENTS_PER_TASK):
        if loses_leader and step == 1:
            lose_leader()
        counts.append((pickled if step % 2 else kv).increment("count"))
    return counts


@app.task(name="fail")
def fail():
    kv.increment("text")


def send():
    results = [fail.delay(), *(count.delay(kv, at == TASKS // 4) for at in range(TASKS))]
    Path("ids").write_text(" ".join(result.id for result in results))


def collect():
    failed, *results = map(app.AsyncResult, Path("ids").read_text().split())
    error = failed.result
    assert type(error) is InvalidArgumentError, repr(error)
    assert error.outcome == "not_applied" and error.attempts > 0, vars(error)
    counts = sorted(each for result in results for each in result.get(timeout=1))
    assert counts == list(range(1, TASKS * INCREMENTS_PER_TASK + 1)), counts
    print(len(counts))


if __name__ == "__main__":
    {"send": send, "collect": collect}[sys.argv[1]]()
