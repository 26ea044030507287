"""Checks programs that work in the background. Each judges its own results and prints their sum."""

from cluster import COUNTER
from process import wait_for
from testbed import Testbed


def celery(testbed: Testbed) -> str:
    """Runs tasks in a prefork pool. Their arguments hold a client, and one result an exception."""
    # The broker is a directory, where a worker could read half a message. So sending comes first.
    with testbed.python("send", "-m", "celery_tasks", "send") as sender:
        sender.finish()
    tasks = len((testbed.directory / "ids").read_text().split())
    flags = ["--pool=prefork", "--concurrency=4", "--max-tasks-per-child=5"]
    flags += ["--without-gossip", "--without-mingle", "--without-heartbeat"]
    command = ["-m", "celery", "--app=celery_tasks", "worker", *flags]
    # Containers run checks as root, where Celery otherwise refuses pickle.
    with testbed.python("celery", *command, C_FORCE_ROOT="1") as worker:

        def have_ended() -> bool:
            worker.expect_running()
            return len(list((testbed.directory / "results").iterdir())) == tasks

        wait_for(f"the results of {tasks} tasks", have_ended)
        worker.stop()
    with testbed.python("collect", "-m", "celery_tasks", "collect") as collector:
        increments = int(collector.finish().split()[-1])
    testbed.cluster.expect_counter(COUNTER, increments)
    return f"{increments} increments in {tasks} tasks exact; client and exception pickled"


def eventlet(testbed: Testbed) -> str:
    """Runs green threads that share one blocking client."""
    with testbed.python("eventlet", "-m", "eventlet_pool") as pool:
        increments = int(pool.finish().split()[-1])
    testbed.cluster.expect_counter(COUNTER, increments)
    return f"{increments} increments exact; green threads overlapped"
