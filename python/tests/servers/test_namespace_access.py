"""A scoped token reaches nothing of another namespace, by name, number or URL. Destructive calls are audited."""

import struct
import types
import zlib

import grpc
import pytest
from google.protobuf import descriptor_pool, message_factory
from teams import eventually, team
from test_security import get, token

import evershard as es


@pytest.fixture(scope="module")
def world(binary, v1, tmp_path_factory):
    """Everything of namespace "secret" has that word in its name."""
    cluster = es.local(1, 1, tls=True, server_args=[f"--checkpoint-prefixes={tmp_path_factory.getbasetemp().as_uri()}"])
    with cluster, team(cluster, "ads") as ads, team(cluster, "secret") as other:
        trust = grpc.ssl_channel_credentials((cluster.dir / "certs/ca.crt").read_bytes())
        address = cluster.endpoints[0].removeprefix("https://")
        with grpc.secure_channel(address, trust, [("grpc.enable_http_proxy", 0)]) as channel:

            def call(path, who="ads", **fields):
                method = descriptor_pool.Default().FindMethodByName(f"evershard.v1.{path.replace('/', '.')}")
                request, reply = map(message_factory.GetMessageClass, (method.input_type, method.output_type))
                metadata = [("authorization", f"Bearer {token(cluster, who)}"), ("evershard-namespace", who)]
                stub = channel.unary_stream(f"/evershard.v1.{path}", request.SerializeToString, reply.FromString)
                try:
                    return list(stub(request(**fields), metadata=metadata, timeout=60))[-1]
                except grpc.RpcError as error:
                    return error.details()

            table, url = other.create_table("secret", 1, es.SGD(lr=1)), tmp_path_factory.mktemp("saved").as_uri()
            table.push([7], [[2.0]])
            other.job("secret", 1, lease=600).worker(0).leave()
            other.checkpoint(url, "saved")
            own = ads.create_table("own", 1, es.SGD(lr=1))
            yield types.SimpleNamespace(cluster=cluster, ads=ads, call=call, table=table, own=own, url=url)
            assert table.pull([7]).item() == -2 and len(other.jobs()) == 1


def clear(session, table):
    """A push body that clears a table."""
    rest = struct.pack("<QQQII", session, 1, 0, 1, 0) + struct.pack("<IBBHIIfI", table, 4, 0, 0, 0, 0, float("nan"), 0)
    return struct.pack("<BBHI", 1, 3, 0, zlib.crc32(rest)) + rest


def test_no_listing_shows_another_namespace(world):
    listings = "AdminService/GetRouting AdminService/GetNodeStatus ClusterService/GetPlacement JobService/ListJobs"
    for path in [*listings.split(), "NamespaceService/ListNamespaces"]:
        reply = world.call(path)
        assert not isinstance(reply, str) and "secret" not in str(reply), path
        assert "secret" in str(world.call(path, "secret")), path
    replicas = world.call("AdminService/GetNodeStatus").replicas
    assert {count.table for replica in replicas for count in replica.tables} == {world.own.number}
    for page in ("", "metrics"):
        page = page if world.cluster.dashboard.endswith("/") else f"/{page}"
        for who, status in (("ads", 401), ("read", 200)):
            assert get(world.cluster, page, f"Bearer {token(world.cluster, who)}") == status


def test_numbers_of_another_namespace_do_not_exist(world):
    call, number = world.call, world.table.number
    theirs, own = (call("TableService/OpenSession", who).session for who in ("secret", "ads"))
    worker = call("JobService/JoinJob", "secret", job="secret", nonce=bytes(16)).worker
    group = call("AdminService/GetRouting").shards[0].group
    read, by_worker = {"group": group, "table": number}, {"worker": worker}
    pushes = [{"group": group, "body": body} for body in (clear(own, number), clear(theirs, world.own.number))]
    streamed = [{kind: read} for kind in ("pull", "scan", "size")] + [{"push": push} for push in pushes]
    streamed += [{kind: {"group": group, **by_worker}} for kind in ("contribute", "step")]
    streamed += [{"finish_step": {"arrival": by_worker}}, {"push_pull": {"pull": read, "push": pushes[0]}}]
    job_calls = ("Tick", "ArriveAtStep", "CompleteStep", "LeasePartition", "RenewWorker", "LeaveJob")
    for path, fields in [
        *(("ParameterService/Exchange", fields) for fields in streamed),
        *(("ParameterService/Push", push) for push in pushes),
        *((f"JobService/{method}", by_worker) for method in job_calls),
        *((f"{service}Service/OpenSession", by_worker) for service in ("Admin", "Table")),
        *((f"{service}Service/RenewSession", {"session": theirs}) for service in ("Admin", "Table")),
        ("ParameterService/Pull", read),
        ("ParameterService/PushPull", {"pull": read, "push": pushes[0], "updated": True}),
        ("ParameterService/ReportNonFinite", {"group": group, "rows": [{"table": number}]}),
        ("SearchService/SearchShard", read),
        ("AdminService/GetNonFinite", {"table": number}),
        ("AdminService/SetOptimizer", {"name": "own", "number": number}),
        ("AdminService/DropTable", {"name": "own", "number": number}),
        ("ClusterService/GetSplitOutcome", {"session": theirs}),
        ("TableService/Push", {"table": "own", "ids": [1], "values": [1], "session": theirs, "sequence": 1}),
    ]:
        assert "namespace ads has no" in str(call(path, **fields)), (path, fields)


def test_names_and_urls_stay_in_their_namespace(world):
    assert world.call("TableService/Pull", "secret", table="secret", ids=[7]).values == [-2]
    for name in ("secret", " secret/secret", "../secret/secret"):
        assert "there is no table" in world.call("TableService/Pull", table=name, ids=[7])
        assert "there is no job" in world.call("JobService/RemoveJob", name=name)
    for fields, refusal in [
        ({"url": world.url, "from_namespace": "secret"}, "no role in namespace secret"),
        ({"url": world.url, "shards": 2}, "no role on the whole cluster"),
        ({"url": f"{world.url}/evershard-n%61mespaces/secret#"}, "select the namespace"),
    ]:
        assert refusal in world.call("CheckpointService/RestoreCheckpoint", name="saved", **fields)


def test_clears_schedules_and_checkpoints_are_audited_with_their_outcome(world):
    world.own.clear()
    for _ in range(2):
        world.ads.job("ml", 1, checkpoints=es.CheckpointEvery(world.url, steps=5, keep_last=1)).worker(0).leave()
        world.call("CheckpointService/CreateCheckpoint", url=world.url, name="twice")

    def count(*parts):
        lines = (world.cluster.dir / "node-1/log").read_text().splitlines()
        return sum(all(part in line for part in ('who="ads"', 'namespace="ads"', *parts)) for line in lines)

    eventually(lambda: count("CreateCheckpoint", "twice") == 2)
    assert count("twice", "outcome=Ok") == count("Clear", "own (shard 0)", "outcome=Ok") == 1
    assert count("CreateJob") == count("CreateJob", "keep_last=1", "outcome=Ok") == 1
