"""Tests the retries of coracle_client.py, and worker.py, against a scripted node.

    python test_coracle_client.py

Needs the packages in requirements.txt, and no cluster.
"""

import importlib
import os
import re
import sys
import tempfile
import threading
import unittest
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

# The stubs exist only once they are generated, so the imports cannot be static.
with tempfile.TemporaryDirectory() as stubs:
    importlib.import_module("example").generate(stubs)
    sys.path.insert(0, stubs)
    model, worker = map(importlib.import_module, ["coracle_client", "worker"])

NOW_MS = 1_800_000_000_000
LATER_MS = NOW_MS + 15 * 60_000


def refusal(code: str, reason: str = "", retry_ms: int = 0, **metadata: object) -> Any:
    """Returns the error of an attempt. Without a reason, it comes from gRPC itself."""
    facts = {name: str(fact) for name, fact in metadata.items()}
    status = model.status_pb2.Status()
    info = model.error_details_pb2.ErrorInfo(domain="coracle", reason=reason, metadata=facts)
    status.details.add().Pack(info)
    if retry_ms:
        retry = model.error_details_pb2.RetryInfo()
        retry.retry_delay.FromMilliseconds(retry_ms)
        status.details.add().Pack(retry)
    trailers = [("grpc-status-details-bin", status.SerializeToString())] if reason else []
    error = model.grpc.RpcError()
    error.code, error.details = lambda: model.grpc.StatusCode[code], lambda: reason
    error.trailing_metadata = lambda: trailers
    return error


def written(server_time_ms: int = NOW_MS) -> Any:
    served = model.kv_pb2.Served(server_time_ms=server_time_ms)
    return model.kv_pb2.PutResponse(applied=True, version=7, served=served)


UNKNOWN = refusal("DEADLINE_EXCEEDED", "OUTCOME_UNKNOWN", outcome="unknown")
BROKEN = refusal("UNAVAILABLE")
NO_QUORUM = refusal("UNAVAILABLE", "NO_QUORUM", outcome="not_applied")
DISK_FULL = refusal("RESOURCE_EXHAUSTED", "DISK_FULL", outcome="not_applied")
ABORTED = refusal("ABORTED", "TRANSACTION_ABORTED", outcome="not_applied")
TOO_OLD = refusal(
    "FAILED_PRECONDITION", "RETRY_WINDOW_PASSED", outcome="unknown", server_time_ms=LATER_MS
)
TOO_NEW = refusal(
    "UNAVAILABLE", "CLOCK_OUT_OF_BOUND", outcome="not_applied", server_time_ms=NOW_MS - 900_000
)


class Scripted(unittest.TestCase):
    def setUp(self) -> None:
        node = mock.Mock()
        node.GetMap.return_value.served.server_time_ms = 0
        node.GetMap.return_value.map.server_time_ms = NOW_MS
        self.enterContext(mock.patch.object(model.grpc, "insecure_channel"))
        for module, stub in [
            (model.kv_pb2_grpc, "KvServiceStub"),
            (model.kv_pb2_grpc, "QueueServiceStub"),
            (model.cluster_pb2_grpc, "ClusterServiceStub"),
        ]:
            self.enterContext(mock.patch.object(module, stub, return_value=node))
        self.node, self.client = node, model.Client(["scripted"])


class Requests(Scripted):
    def test_an_increment_has_a_kind_that_older_nodes_know(self) -> None:
        self.node.Write.return_value = model.kv_pb2.WriteResponse(results=[{"counter": 1}])
        self.client.increment(b"k")
        (operation,) = self.node.Write.call_args.args[0].operations
        self.assertEqual(operation.WhichOneof("kind"), "increment_keep_ttl")

    def test_no_queue_is_created_in_one_of_several_rings(self) -> None:
        shard_map = model.cluster_pb2.ShardMap(keyspaces=[{"name": "queues"}], rings=[{"id": 7}])
        self.node.GetMap.return_value.map = shard_map
        self.node.Get.side_effect = [model.kv_pb2.GetResponse(entry=it) for it in (None, {})]
        with self.assertRaisesRegex(ValueError, "coracle queue create new -k default"):
            self.client.create_queue("new")
        self.client.create_queue("existing")
        self.assertIn(model.RINGS, self.node.GetMap.call_args.kwargs["metadata"])
        self.node.Put.assert_not_called()


class Retries(Scripted):
    def put(self, *answers: Any) -> tuple[str, list[tuple[int, int, int]]]:
        """Returns the outcome of a put, and each attempt's client id, sequence number and birth."""
        ids: list[tuple[int, int, int]] = []

        def answer(request: Any, **_: object) -> Any:
            sent = request.request_id
            ids.append((sent.client, sent.sequence, sent.birth))
            if isinstance(answers[len(ids) - 1], Exception):
                raise answers[len(ids) - 1]
            return answers[len(ids) - 1]

        self.node.Put = answer
        try:
            self.client.put(b"k", b"v")
        except model.Failure as failure:
            return failure.outcome, ids
        finally:
            self.assertEqual(self.client.open, set())
        return "applied", ids

    def test_an_unknown_attempt_keeps_the_write_unknown(self) -> None:
        for first in (UNKNOWN, BROKEN):
            self.assertEqual(self.put(first, NO_QUORUM, DISK_FULL)[0], "unknown")
        self.assertEqual(self.put(NO_QUORUM, DISK_FULL)[0], "not_applied")
        self.assertEqual(self.put(UNKNOWN, NO_QUORUM, written())[0], "applied")

    def test_exhaustion_is_retried_as_the_list_of_reasons_says(self) -> None:
        source = (Path(__file__).parents[2] / "proto/src/reason.rs").read_text()
        retries = dict(re.findall(r'"(\w+)", ResourceExhausted, (\w+),', source))
        self.assertLessEqual({"RATE_LIMITED", "KEY_LOCKED", "QUOTA_EXCEEDED"}, retries.keys())
        for reason, retry in [*retries.items(), ("", "Never")]:
            error = refusal("RESOURCE_EXHAUSTED", reason, outcome="not_applied")
            ids = self.put(error, written())[1]
            self.assertEqual((len(ids), len(set(ids))), (1 if retry == "Never" else 2, 1), reason)

    def test_a_retry_waits_as_long_as_the_node_asks_but_not_beyond_the_timeout(self) -> None:
        sleep = self.enterContext(mock.patch.object(model.time, "sleep"))
        for retry_ms, outcome in [(3_000, "applied"), (60_000, "not_applied")]:
            error = refusal("RESOURCE_EXHAUSTED", "RATE_LIMITED", retry_ms, outcome="not_applied")
            self.assertEqual(self.put(error, written())[0], outcome)
        sleep.assert_called_once()
        self.assertAlmostEqual(sleep.call_args.args[0], 3.01, delta=0.011)

    def test_a_refused_birth_is_corrected_under_a_new_id(self) -> None:
        for error, now_ms in [(TOO_OLD, LATER_MS), (TOO_NEW, NOW_MS - 900_000)]:
            outcome, (first, second) = self.put(error, written())
            self.assertEqual((outcome, second[1]), ("applied", first[1] + 1))
            self.assertAlmostEqual(second[2], now_ms, delta=60_000)

    def test_a_write_that_may_be_applied_keeps_its_id(self) -> None:
        outcome, ids = self.put(UNKNOWN, TOO_NEW, TOO_OLD)
        self.assertEqual((outcome, len(ids), len(set(ids))), ("unknown", 3, 1))

    def test_an_abort_settles_its_id_and_the_write_takes_a_new_one(self) -> None:
        outcome, ids = self.put(UNKNOWN, ABORTED, BROKEN, written())
        self.assertEqual((outcome, [it[1] for it in ids]), ("applied", [1, 1, 2, 2]))
        self.assertEqual(self.put(UNKNOWN, ABORTED, DISK_FULL)[0], "not_applied")

    def test_an_abort_with_an_unknown_outcome_ends_the_write(self) -> None:
        for reason in ("", "TRANSACTION_ABORTED"):
            self.assertEqual(self.put(refusal("ABORTED", reason), written())[0], "unknown")

    def test_a_range_that_is_partly_deleted_is_unknown(self) -> None:
        def pages() -> Iterator[Any]:
            yield model.kv_pb2.DeleteRangeResponse(deleted=1)
            raise NO_QUORUM

        self.node.DeleteRange.side_effect = [pages(), DISK_FULL]
        with self.assertRaises(model.Failure) as caught:
            self.client.write("DeleteRange", model.kv_pb2.DeleteRangeRequest())
        self.assertEqual(caught.exception.outcome, "unknown")

    def test_a_silent_node_is_avoided_for_a_while(self) -> None:
        clock = self.enterContext(mock.patch.object(model.time, "monotonic", return_value=1.0))
        client = model.Client(["silent", "well"])
        self.node.Put.side_effect = [refusal("DEADLINE_EXCEEDED"), written()]
        client.write("Put", model.kv_pb2.PutRequest(), 0)
        self.assertEqual({client.order(None)[0] for _ in range(100)}, {1})
        clock.return_value += model.AVOID_TIME
        self.assertEqual({client.order(None)[0] for _ in range(100)}, {0, 1})

    def test_each_client_sends_its_own_secret_and_only_over_tls(self) -> None:
        secure = self.enterContext(mock.patch.object(model.grpc, "secure_channel"))
        one, other = (model.Client(["scripted"], mock.sentinel.tls) for _ in range(2))
        secure.assert_called_with("scripted", mock.sentinel.tls, model.OPTIONS)
        self.node.Put.return_value = written()
        for client in (one, one, other, self.client):
            client.put(b"k", b"v")
        headers = [dict(call.kwargs["metadata"]) for call in self.node.Put.call_args_list]
        first, again, another, plain = (it.get("coracle-id-secret") for it in headers)
        self.assertEqual((again, plain), (first, None))
        self.assertNotEqual(first, another)

    def test_the_manual_has_the_same_options(self) -> None:
        page = (Path(__file__).parents[1] / "grpc.md").read_text()
        pings = [it for it in model.OPTIONS if re.search("keepalive|ping", it[0])]
        self.assertEqual(len(pings), 4)
        for name, value in pings:
            self.assertIn(f'("{name}", {value})', page)

    def test_responses_correct_the_clock(self) -> None:
        self.put(written(LATER_MS))
        self.assertAlmostEqual(self.put(written())[1][0][2], LATER_MS, delta=60_000)

    def test_a_forked_child_has_its_own_client_id(self) -> None:
        parent_id = self.client.id
        if (child := os.fork()) == 0:
            os._exit(int(self.client.id == parent_id))
        self.assertEqual((os.waitpid(child, 0)[1], self.client.id), (0, parent_id))


def taken(*bodies: bytes) -> Any:
    tasks = [model.kv_pb2.TakenTask(body=body, receipt=body) for body in bodies]
    return model.kv_pb2.TakeResponse(tasks=tasks)


class Queues(Scripted):
    def setUp(self) -> None:
        super().setUp()
        self.stop = threading.Event()
        self.enterContext(mock.patch.object(threading, "excepthook"))
        self.enterContext(mock.patch.object(worker.traceback, "print_exc"))
        self.sleep = self.enterContext(mock.patch.object(model.time, "sleep"))
        for send in (self.node.Extend, self.node.Finish, self.node.Fail):
            send.return_value = model.kv_pb2.LeaseResponse(applied=True)

    def receipts(self, method: str) -> list[bytes]:
        return [call.args[0].receipt for call in getattr(self.node, method).call_args_list]

    def test_a_take_keeps_its_id_for_retries_only_and_outlasts_its_wait(self) -> None:
        answers, sent = [BROKEN, taken(), taken()], []

        def answer(request: Any, timeout: float, **_: object) -> Any:
            sent.append((request.request_id.sequence, timeout))
            if isinstance(result := answers.pop(0), Exception):
                raise result
            return result

        self.node.Take, take = answer, model.kv_pb2.TakeRequest(wait_ms=60_000)
        for _ in range(2):
            self.client.write("Take", take)
        self.assertEqual(sent, [(1, 22), (1, 22), (2, 22)])

    def test_a_task_that_raises_or_hangs_harms_only_itself(self) -> None:
        def handle(task: Any) -> None:
            if task.body == b"raises":
                raise ValueError
            self.stop.wait(60 if task.body == b"hangs" else 0)

        self.addCleanup(self.stop.set)
        self.node.Take.side_effect = [taken(b"raises"), taken(b"hangs"), taken(b"good"), taken()]
        self.node.Extend.side_effect = DISK_FULL
        worker.work(self.client, "q", handle, self.stop, drain=True, time_limit=2, lease_ms=300)
        self.assertEqual(self.receipts("Fail"), [b"raises", b"hangs"])
        self.assertEqual(self.receipts("Finish"), [b"good"])
        self.assertGreater(self.receipts("Extend").count(b"hangs"), 1)

    def test_a_stop_drops_no_take(self) -> None:
        self.node.Take.side_effect = lambda *_, **__: self.stop.set() or taken(b"late")
        worker.work(self.client, "q", lambda _: None, self.stop)
        self.assertEqual(self.receipts("Finish"), [b"late"])

    def test_a_stop_cancels_the_wait(self) -> None:
        def expire(timeout: float) -> None:
            self.stop.set()
            raise model.grpc.FutureTimeoutError

        self.node.Take.side_effect, waiting = [taken()], self.node.Wait.future.return_value
        waiting.exception = expire
        worker.work(self.client, "q", print, self.stop)
        waiting.cancel.assert_called_once()

    def test_a_worker_outlasts_an_outage_and_a_refused_wait_but_no_lasting_error(self) -> None:
        self.enterContext(mock.patch.object(model, "CALL_TIMEOUT", 0))
        self.node.Take.side_effect = [NO_QUORUM, taken(), DISK_FULL]
        self.node.Wait.future.return_value.exception.return_value = BROKEN
        with self.assertRaisesRegex(model.Failure, "DISK_FULL"):
            worker.work(self.client, "q", print, self.stop)
        self.assertEqual(self.sleep.call_count, 2)


if __name__ == "__main__":
    unittest.main()
