"""TableService, through a client that grpcio-tools generates from the .proto files alone."""

import contextlib
import time

import grpc
import numpy as np
import pytest
from google.rpc.error_details_pb2 import ErrorInfo
from grpc_status import rpc_status

import evershard as es

IDS = list(range(64))  # Enough to reach every shard.
ONES = [1.0] * 4 * len(IDS)


class Node:
    def __init__(self, v1, channel):
        self.v1, self.channel = v1, channel
        self.stub = v1.table_pb2_grpc.TableServiceStub(channel)

    def create(self, **definition):
        return self.stub.CreateTable(self.v1.admin_pb2.CreateTableRequest(definition=definition), timeout=60)

    def open_session(self):
        return self.stub.OpenSession(self.v1.admin_pb2.OpenSessionRequest(), timeout=60).session

    def pull(self, table, ids=()):
        reply = self.stub.Pull(self.v1.table_pb2.TablePullRequest(table=table, ids=ids), timeout=60)
        return np.array(reply.values, np.float32).reshape(reply.shape)

    def start_push(self, table, ids=IDS, values=ONES, **fields):
        request = self.v1.table_pb2.TablePushRequest(table=table, ids=ids, values=values, **fields)
        return self.stub.Push.future(request, timeout=60)

    def push(self, *args, **fields):
        self.start_push(*args, **fields).result()


@contextlib.contextmanager
def connected(v1, cluster):
    """A client of each node, in the order of their ids."""
    with contextlib.ExitStack() as stack:
        nodes = sorted(cluster.routing()["nodes"], key=lambda node: node["id"])
        addresses = [node["address"].removeprefix("http://") for node in nodes]
        channels = [grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) for address in addresses]
        yield [Node(v1, stack.enter_context(channel)) for channel in channels]


@pytest.fixture(scope="module")
def nodes(v1, cluster):
    with connected(v1, cluster) as nodes:
        yield nodes


@contextlib.contextmanager
def refused(code, reason):
    with pytest.raises(grpc.RpcError) as caught:
        yield
    # Also checks that the Status has the call's code and message.
    status, info = rpc_status.from_call(caught.value), ErrorInfo()
    assert any(detail.Unpack(info) for detail in status.details)
    assert (caught.value.code().name, info.domain, info.reason) == (code, "evershard", reason), status.message


def test_every_node_agrees_with_the_native_client(cluster, nodes, name):
    optimizer, initializer = {"adagrad": {"lr": 0.5, "eps": 0.25}}, {"normal": {"std": 1.0}}
    for node in nodes:
        node.create(name=name, dim=4, optimizer=optimizer, initializer=initializer)
    table = cluster.table(name)
    twin = cluster.create_table(f"{name}-twin", dim=4, optimizer=es.Adagrad(lr=0.5, eps=0.25))
    # Adagrad tells one step on the sum of a repeated id's rows from several steps.
    ids = np.array([7, 2**64 - 1, *IDS, 7], np.uint64)
    twin.assign(ids, table.pull(ids))
    random = np.random.default_rng(0)
    for node in nodes:
        assert np.array_equal(node.pull(name, ids), twin.pull(ids))
        for operation, native, options in [
            ("GRADIENT", twin.push, {}),
            ("ADD", twin.add, {}),
            ("ASSIGN", twin.assign, {}),
            ("GRADIENT", twin.push, {"lr": 2.0}),
        ]:
            values = random.standard_normal((len(ids), 4), np.float32)
            node.push(name, ids, values.ravel(), operation=operation, **options)
            native(ids, values, **options)
            assert np.array_equal(table.pull(ids), twin.pull(ids)), operation
    nodes[0].push(name, ids[2:], [], operation="REMOVE")
    assert table.export()[0].tolist() == [2**64 - 1]
    assert nodes[0].pull(name).shape == (0, 4)


@pytest.mark.parametrize("shape", [(), (3, 5), (7, 5000)])
def test_dense_tensors(cluster, nodes, name, shape):
    values = np.random.default_rng(0).random(shape, np.float32)
    dense = {"kind": "TABLE_KIND_DENSE", "dim": min(values.size, 16384), "tensor": {"shape": shape}}
    nodes[0].create(name=name, optimizer={"sgd": {"lr": 2.0}}, initializer={"zeros": {}}, **dense)
    nodes[1].push(name, [], values.ravel(), operation="ASSIGN")
    nodes[2].push(name, [], values.ravel())
    with refused("INVALID_ARGUMENT", "INVALID"):
        nodes[0].push(name, [0], values.ravel())
    assert np.array_equal(cluster.tensor(name).pull(), -values)
    assert np.array_equal(nodes[0].pull(name), -values)


def test_each_push_without_a_session_applies(nodes, sgd):
    for _ in range(2):
        for push in [node.start_push(sgd.name) for node in nodes * 3]:
            push.result()
    assert (sgd.pull(IDS) == -18).all()


def test_a_sequence_counts_pushes_whichever_shards_they_reach(v1, nodes, sgd):
    session = nodes[0].open_session()
    for sequence in range(1, 9):
        for node in nodes:
            node.push(sgd.name, [sequence], ONES[:4], session=session, sequence=sequence)
    with refused("ALREADY_EXISTS", "CONFLICT"):
        nodes[0].push(sgd.name, [3], ONES[:4], session=session, sequence=3)
    assert (sgd.pull(IDS[1:9]) == -1).all()
    assert nodes[1].stub.RenewSession(v1.admin_pb2.RenewSessionRequest(session=session), timeout=60).lease_seconds


def test_other_data_under_a_used_number_is_refused(nodes, sgd):
    session = nodes[0].open_session()
    nodes[0].push(sgd.name, session=session, sequence=1)
    with refused("ALREADY_EXISTS", "CONFLICT"):
        nodes[1].push(sgd.name, values=2 * np.asarray(ONES), session=session, sequence=1)
    nodes[2].push(sgd.name, session=session, sequence=1)
    assert (sgd.pull(IDS) == -1).all()


@pytest.mark.parametrize("kind, given", [("adam", {"beta1": 0.9}), ("adam_w", {"beta2": 0.9}), ("rms_prop", {})])
def test_an_omitted_decay_rate_is_refused(nodes, name, kind, given):
    with refused("INVALID_ARGUMENT", "INVALID"):
        nodes[0].create(name=name, dim=4, optimizer={kind: {"lr": 0.1, "eps": 1e-8, **given}})


def test_exactly_once_through_a_leader_kill(v1, binary, tmp_path):
    with es.local(3, 4, str(tmp_path), timeout=60.0) as cluster, connected(v1, cluster) as nodes:
        table = cluster.create_table("t", dim=4, optimizer=es.SGD(lr=1.0), initializer=es.Zeros())
        session = nodes[0].open_session()
        nodes[0].push("t", session=session, sequence=1)
        deadline = time.monotonic() + 60
        while not (leader := max(shard["leader"] for shard in cluster.routing()["shards"])):
            assert time.monotonic() < deadline
        in_flight = [node.start_push("t", session=session, sequence=2) for node in nodes]
        cluster.kill_node(leader)
        del nodes[leader - 1]
        for sequence in [2, 3]:
            for node in nodes:
                while error := node.start_push("t", session=session, sequence=sequence).exception():
                    assert error.code() == grpc.StatusCode.UNAVAILABLE and time.monotonic() < deadline, error
        # A copy that arrives after the next push can no longer be compared with its original.
        assert {push.code().name for push in in_flight} <= {"OK", "UNAVAILABLE", "ALREADY_EXISTS"}
        assert (table.pull(IDS) == -3).all()
        assert (nodes[0].pull("t", IDS) == -3).all()


@pytest.mark.parametrize(
    ("change", "code", "reason"),
    [
        ({"table": "missing"}, "NOT_FOUND", "UNKNOWN_TABLE"),
        ({"values": ONES[1:]}, "INVALID_ARGUMENT", "LENGTH_MISMATCH"),
        ({"values": [*ONES[1:], np.nan]}, "INVALID_ARGUMENT", "NON_FINITE"),
        ({"operation": "REMOVE"}, "INVALID_ARGUMENT", "LENGTH_MISMATCH"),
        ({"operation": 9}, "INVALID_ARGUMENT", "INVALID"),
        ({"operation": "ADD", "lr": 1.0}, "INVALID_ARGUMENT", "INVALID"),
        ({"lr": np.nan}, "INVALID_ARGUMENT", "INVALID"),
        ({"lr": np.inf}, "INVALID_ARGUMENT", "INVALID"),
        ({"lr": -1.0}, "INVALID_ARGUMENT", "INVALID"),
        ({"ids": [7] * 90_000, "values": [1.0] * 360_000}, "INVALID_ARGUMENT", "TOO_LARGE"),
        ({"session": 0}, "INVALID_ARGUMENT", "INVALID"),
        ({"session": 2**60}, "ABORTED", "SESSION_EXPIRED"),
        ({"sequence": 0}, "INVALID_ARGUMENT", "INVALID"),
        ({"sequence": 2}, "ABORTED", "OUT_OF_ORDER"),
    ],
)
def test_bad_input_changes_nothing_and_uses_no_sequence_number(nodes, sgd, change, code, reason):
    good = {"table": sgd.name, "session": nodes[0].open_session(), "sequence": 1}
    with refused(code, reason):
        nodes[1].push(**good | change)
    assert not sgd.pull(IDS).any()
    nodes[2].push(**good)
    assert (sgd.pull(IDS) == -1).all()


def test_only_the_plain_service_sends_a_standard_status(v1, nodes, sgd):
    other = {"name": sgd.name, "dim": 5, "initializer": {"zeros": {}}}
    with refused("ALREADY_EXISTS", "CONFLICT"):
        nodes[0].create(**other)
    admin = v1.admin_pb2_grpc.AdminServiceStub(nodes[0].channel)
    error = admin.RenewSession.future(v1.admin_pb2.RenewSessionRequest(session=2**60), timeout=60).exception()
    detail = v1.parameter_pb2.ErrorDetail.FromString(dict(error.trailing_metadata())["grpc-status-details-bin"])
    assert (detail.kind, detail.message) == (v1.parameter_pb2.ERROR_KIND_SESSION_EXPIRED, error.details())


def test_top_k_merges_the_shards(v1, nodes, sgd):
    sgd.assign(IDS, np.outer(IDS, [1, 0, 0, 0]))
    query = {"vectors": [2, 0, 0, 0, -1, 0, 0, 0], "k": 3, "exclude": [{"ids": [62]}]}
    reply = nodes[1].stub.TopK(v1.table_pb2.TableTopKRequest(table=sgd.name, query=query), timeout=60)
    found = [(one.ids, one.scores) for one in reply.matches]
    assert found == [([63, 61, 60], [126, 122, 120]), ([0, 1, 2], [0, -1, -2])]
    with refused("INVALID_ARGUMENT", "WRONG_DIM"):
        nodes[0].stub.TopK(v1.table_pb2.TableTopKRequest(table=sgd.name, query={"vectors": [1], "k": 1}), timeout=60)
