"""Starts and stops torchrun's ranks as the launch's rounds require, and decides how the launcher ends.

torchrun's interface covers the rounds. It cannot end an idle spare with status 0, start ranks again after they have
finished, or report a signal or the last failure. So the handler also wraps the agent's public ``run``.
"""

from __future__ import annotations

import contextlib
import datetime
import json
import os
import signal
import socket
import threading
import time
from collections.abc import Callable
from typing import NoReturn, cast

import torch.distributed as dist
from torch.distributed.elastic import rendezvous
from torch.distributed.elastic.agent.server.api import ElasticAgent, RunResult, WorkerGroup, WorkerState
from torch.distributed.elastic.multiprocessing import SignalException

from evershard._launch.launcher import command, options
from evershard._launch.launcher.attendance import ELECTION_SECONDS, Attendance, Request, Standing
from evershard._launch.launcher.master import Master
from evershard._launch.launcher.survivors import Survivors
from evershard._run.ranks import processes
from evershard._seat import Seat
from evershard._torch.compat import patches

#: A host that waits for others says so this often.
_REMINDER_SECONDS = 60.0
#: Under a test, only the command itself can start more hosts.
_TESTED_JOIN_SECONDS = 30.0
#: A host that cannot reach seat 0 says so after the first. If it has never run ranks, it gives up after the second.
_UNREACHED_SECONDS = 5.0
_FIRST_REACH_SECONDS = 30.0
_REACH_PAUSE_SECONDS = 0.01


class Handler(rendezvous.RendezvousHandler):
    def __init__(self, parameters: rendezvous.RendezvousParameters):
        self._options = options.read(parameters)
        self._attendance = Attendance(self._options)
        self._cluster_id = ""
        self._command: command.Command
        self._master: Master
        self._survivors: Survivors
        self._workers: WorkerGroup
        #: The standing with which this host has last started its ranks.
        self._started = Standing()
        self._has_run = False
        # torchrun then numbers the ranks by the seat alone. The servers check that all hosts have as many, in one role.
        os.environ["TORCH_ELASTIC_WORKER_IDENTICAL"] = "1"
        patches.wrap("run agent", _run_agent)

    def supervise(self, workers: WorkerGroup, run_ranks: Callable[[], RunResult]) -> RunResult:
        """`run_ranks` returns when this host's ranks have finished or used up their restarts, and stops them."""
        command.refuse_node_rank(workers.spec)
        self._command = command.describe(workers.spec)
        self._workers = workers
        if threading.current_thread() is threading.main_thread():
            # torchrun does the same, but only with its first ranks.
            signal.signal(signal.SIGTERM, _raise_signal)
        self._survivors = Survivors(workers, self._give_up_for)
        try:
            self._connect()
            while True:
                result = run_ranks()
                if not result.is_failed():
                    if self._finish_round():
                        return result
                elif not self._was_host_lost():
                    self._attendance.say("gives up its seat, because its ranks have used up --max-restarts")
                    self._attendance.leave(_describe(result))
                    return result
        except _Finished:
            return RunResult(WorkerState.SUCCEEDED)
        finally:
            self._survivors.close()
            self._attendance.leave()

    def next_rendezvous(self) -> rendezvous.RendezvousInfo:
        self._survivors.await_end()
        standing = self._start_round()
        self._has_run = True
        seat, seats = standing.seat, self._options.seats
        assert seat is not None
        self._attendance.say(f"has seat {seat} of {seats} in round {standing.round}")
        name, key = self._options.name, self._options.key
        Seat(
            cluster_id=self._cluster_id,
            namespace=self._attendance.cluster.namespace,
            name=name,
            number=standing.number,
            round=standing.round,
            lease=standing.lease_ms / 1000,
            # Unlike the stored id, a key also holds in a cluster that was rebuilt from a checkpoint.
            launch_id=json.dumps([name, key]) if key else standing.id,
            is_reused=standing.reused,
            is_changed=standing.is_changed,
            command=self._command.digest if key else "",
        ).export()
        host, _, port = standing.master.rpartition(":")
        master = rendezvous.RendezvousStoreInfo(host, int(port))
        return rendezvous.RendezvousInfo(cast(dist.Store, _OpenBarrier()), seat, seats, master)

    def num_nodes_waiting(self) -> int:
        """Above 0, torchrun stops the ranks without counting a restart."""
        standing = self._attendance.standing
        if standing.runs(self._started.round) and self._attendance.refusal is None:
            return 0
        cause = "another host's ranks have failed" if standing.losses == self._started.losses else "a host was lost"
        self._attendance.say(f"stops its ranks, because {'it has lost its seat' if standing.seat is None else cause}")
        # A frozen rank does not act on SIGTERM, and torchrun would wait 30 s for it.
        for pid in filter(processes.is_stopped, [worker.id for worker in self._workers.workers]):
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        return 1

    @property
    def use_agent_store(self) -> bool:
        return True

    def get_backend(self) -> str:
        return "evershard"

    def get_run_id(self) -> str:
        return self._options.name

    def is_closed(self) -> bool:
        return self._attendance.standing.state not in ("gathering", "running")

    def set_closed(self) -> None:
        """One host cannot close a launch, but only leave it."""
        self._attendance.leave()

    def shutdown(self) -> bool:
        """`supervise` leaves the launch. PyTorch 2.6 calls this whenever the ranks have ended, which is too early."""
        return True

    def _connect(self) -> None:
        cluster = self._attendance.cluster
        self._cluster_id = self._attendance.connect(self._command)
        advertised = [node["address"] for node in cluster.routing()["nodes"]]
        self._master = Master(self._options.local_address, [*cluster.endpoints, *advertised])

    def _start_round(self) -> Standing:
        while True:
            offer = self._master.offer()
            self._attendance.ask(Request("ready", self._started.round, offer))
            standing = self._started = self._await_round()
            self._attendance.ask(Request("stay", standing.round))
            if standing.seat:
                if master := self._reach_master(standing):
                    return standing._replace(master=master)
            # Otherwise a delayed request has started this round, with a port that is no longer reserved.
            elif standing.master == offer:
                self._master.serve()
                return standing

    def _reach_master(self, standing: Standing) -> str | None:
        """None if the round ends first. The ranks would wait for an unreachable address without a word."""
        # If the hosts have met before, the network may heal.
        limit = self._options.timeout if self._has_run else min(self._options.timeout, _FIRST_REACH_SECONDS)
        problem = f"cannot reach the host of seat 0 at {standing.master}"
        remedy = "open all TCP ports between the hosts, or give each an address that the others reach with --local-addr"
        began = time.monotonic()
        reminder = _UNREACHED_SECONDS
        while self._attendance.standing.runs(standing.round) and self._attendance.refusal is None:
            if master := self._master.reach(standing.master):
                return master
            waited = time.monotonic() - began
            if waited > limit:
                error = f"host {socket.gethostname()} {problem}, and has tried for {limit:g} s: {remedy}"
                self._attendance.leave(error)
                raise rendezvous.RendezvousConnectionError(error)
            if waited > reminder:
                self._attendance.say(f"{problem}, and keeps trying: {remedy}")
                reminder += _REMINDER_SECONDS
            time.sleep(min(_REACH_PAUSE_SECONDS + waited / 10, 1.0))
        return None

    def _give_up_for(self, survivor: int) -> None:
        self._attendance.say(
            f"gives up its seat, because process {survivor} was ended but does not exit: check the host's GPUs and "
            "file systems, and restart it"
        )
        self._attendance.leave()

    def _await_round(self) -> Standing:
        said, said_at = "", 0.0
        complete_at = time.monotonic()
        for standing in self._attendance.watch():
            self._raise_if_ended(standing)
            if standing.round > self._started.round and standing.runs(standing.round):
                break
            now = time.monotonic()
            lacks_hosts = standing.seat is not None and standing.vacant > 0
            if lacks_hosts:
                self._limit_wait(standing, now - complete_at)
            else:
                complete_at = now
            text = _describe_wait(standing)
            if text and (text != said or (lacks_hosts and now - said_at > _REMINDER_SECONDS)):
                self._attendance.say(text)
                said, said_at = text, now
        return standing

    def _raise_if_ended(self, standing: Standing) -> None:
        name = self._options.name
        if not standing.number:
            return
        if standing.state == "finished":
            self._attendance.say("exits, because the launch has finished")
            raise _Finished
        if standing.state == "failed":
            raise rendezvous.RendezvousClosedError(f"launch {name!r} has failed: {standing.error}")
        if standing.state == "replaced":
            raise rendezvous.RendezvousClosedError(
                f"launch {name!r} was replaced while this host was away: start torchrun again to join the new one"
            )

    def _limit_wait(self, standing: Standing, waited: float) -> None:
        limit, remedy = self._options.join_timeout, "start more hosts, or raise --rdzv-conf join_timeout="
        if self._options.is_tested and limit > _TESTED_JOIN_SECONDS:
            limit = _TESTED_JOIN_SECONDS
            remedy = "no other host can join a test, so test all ranks on this one, with --nnodes 1"
        elif standing.reused and standing.round == 1 and limit == float("inf"):
            limit = self._options.timeout
            remedy = "if this host is a late spare of the finished job, --rdzv-conf launch=ID lets it exit with 0"
        elif standing.follows_failure and limit == float("inf"):
            limit = self._options.timeout
            remedy = f"this host may be a late spare of the job that has failed. Otherwise {remedy}"
        if waited > limit:
            raise rendezvous.RendezvousTimeoutError(
                f"launch {self._options.name!r} has lacked {standing.vacant} of its {self._options.seats} hosts for "
                f"{limit:g} s: {remedy}"
            )

    def _finish_round(self) -> bool:
        """Waits for the end of the round, and returns whether all hosts have finished."""
        number = self._started.round
        self._attendance.ask(Request("finished", number))
        standing = next(one for one in self._attendance.watch() if not one.runs(number))
        if standing.seat is not None and standing.state in ("gathering", "running"):
            self._attendance.say("starts its finished ranks again, because another host's ranks could not finish")
        return standing.state == "finished"

    def _was_host_lost(self) -> bool:
        """A killed host makes the others' ranks fail before its lease ends. That must not end them too."""
        deadline = time.monotonic() + self._started.lease_ms / 1000 + ELECTION_SECONDS
        for standing in self._attendance.watch():
            if standing.state == "failed" or time.monotonic() > deadline:
                break
            if standing.losses != self._started.losses or standing.state in ("finished", "replaced"):
                return True
        return False


class _Finished(Exception):
    """The launch has finished without this host."""


class _OpenBarrier:
    """Stands for the launchers' store, which torchrun uses only for its exit barrier. `_finish_round` replaces that."""

    timeout = datetime.timedelta()

    def add(self, *_: object) -> int:
        return 0

    def wait(self, *_: object) -> None:
        pass

    set_timeout = wait


def _run_agent(run: Callable[..., RunResult], agent: ElasticAgent, *arguments: str, **named: str) -> RunResult:
    workers = agent.get_worker_group()
    handler = workers.spec.rdzv_handler
    if isinstance(handler, Handler):
        return handler.supervise(workers, lambda: run(agent, *arguments, **named))
    return run(agent, *arguments, **named)


def _raise_signal(number: int, _: object) -> NoReturn:
    raise SignalException(f"Process {os.getpid()} got signal: {number}", sigval=signal.Signals(number))


def _describe_wait(standing: Standing) -> str:
    if not standing.number:
        return "waits for the hosts of the previous launch to exit"
    if standing.seat is None:
        return "waits as a spare"
    if not standing.vacant:
        return ""
    hosts = "1 more host" if standing.vacant == 1 else f"{standing.vacant} more hosts"
    if standing.reused and standing.round == 1:
        return f"begins again, because it had finished, and waits for {hosts}"
    if standing.follows_failure:
        return f"begins again, because it had failed, and waits for {hosts}"
    return f"waits for {hosts}, and has no spare: start the same command on another host"


def _describe(result: RunResult) -> str:
    """The first failure, with its exception if the script uses torchrun's ``@record``."""
    host = socket.gethostname()
    if not result.failures:
        return f"the ranks on host {host} are stuck: see the output there"
    rank, failure = min(result.failures.items(), key=lambda one: one[1].timestamp)
    ending = f"exited with status {failure.exitcode}" if failure.exitcode >= 0 else f"got {failure.signal_name()}"
    recorded = failure.message
    detail = recorded.get("message") if isinstance(recorded, dict) else "see the output there"
    return f"rank {rank} on host {host} {ending}, and had no restart left: {detail}"
