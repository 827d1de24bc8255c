"""Runs the script undisturbed and disturbed, until it is known whether the kills change its result."""

from __future__ import annotations

from evershard._tools.check import kills, servers, verdict
from evershard._tools.check.starts import Failed, Script, Start


class _Differs(Exception):
    """The text is the verdict, unless undisturbed runs differ too."""


class _Raises(Exception):
    """The script has failed after a kill. The text is the verdict."""


class Comparison:
    def __init__(self, script: Script, steps: int, kills_servers: bool):
        self._script, self._steps, self._kills_servers = script, steps, kills_servers
        #: The parts that cannot be compared between runs.
        self._noisy: set[str] = set()
        #: What the latest disturbed run did before its first kill.
        self._before_kill = Start({}, {}, set(), False, None)

    def run(self) -> tuple[bool, str]:
        """Whether the runs are equal, and the verdict."""
        expected, is_first = self._undisturbed(f"Running {self._steps} steps undisturbed"), True
        while True:
            try:
                return True, self._disturb(expected)
            except _Raises as failure:
                return False, str(failure)
            except _Differs as difference:
                text = str(difference)
            if self._noisy:
                return False, text
            again = self._undisturbed("Running undisturbed again, to see whether that differs too")
            unstable = self._differing_before_kill(again)
            noisy = unstable | {one.part for one in verdict.differences(expected, again)}
            if not noisy:
                return False, text
            if is_first and not unstable:
                print("The first run differs from later ones, as when it fills a cache. Comparing with the last one.")
            else:
                self._allow(noisy, verdict.eviction_fix(again))
            expected, is_first = again, False

    def _undisturbed(self, title: str) -> Start:
        with self._script.trial() as trial:
            run = trial.start(title, self._steps)
        if run.failure:
            raise Failed(f"the command {run.failure}")
        if len(run.shortest) < 2:
            raise Failed("the command has ended before its second step in an evershard.torch.Run: nothing was compared")
        return run

    def _differing_before_kill(self, run: Start) -> set[str]:
        return {one.part for one in verdict.differences(run, self._before_kill, is_last=False)}

    def _allow(self, noisy: set[str], eviction: str) -> None:
        parts = ", ".join(part for part in verdict.PARTS if part in noisy)
        print(f"Two undisturbed runs already differ ({parts}), so the weights of whole runs are not compared.")
        seeding = "Seed all generators, and call torch.use_deterministic_algorithms(True), for a complete check."
        print(f"{eviction} If the runs still differ: {seeding}" if eviction else seeding)
        self._noisy = noisy.union(verdict.WEIGHTS)

    def _disturb(self, expected: Start) -> str:
        """Returns the verdict if all is equal."""
        failovers = self._kill_servers(expected) if self._kills_servers else ""
        restarts = self._kill_script(expected)
        if self._noisy - set(verdict.WEIGHTS):
            raise Failed("the script does not repeat its batches, rates or counts even without a restart")
        lines, what = [*verdict.gaps(expected)], f"{len(expected.longest)} steps"
        if self._noisy:
            lines.append("Not compared: the weights and the final model, which differ between undisturbed runs.")
            what = f"the batches, rates and counts of {what}"
        return "\n".join([*lines, f"Equal: {what}, with {_counted(restarts, 'restart')}{failovers}."])

    def _kill_servers(self, expected: Start) -> str:
        """Returns its part of the verdict."""
        points = kills.of_servers(expected)
        names = ", ".join(str(expected.shortest[at]["counts"][0]) for at in points)
        with self._script.trial(servers.NODES) as trial:
            title = f"Running on {servers.NODES} servers, with SIGKILL for a shard leader during steps {names}"
            run = trial.start(title, len(expected.longest) + expected.has_ended, server_kills=points)
        if run.failure and len(run.longest) <= points[0]:
            raise Failed(f"before any kill, the command {run.failure}")
        if run.failure:
            raise _Raises(f"After a server kill, the command {run.failure}\nLikely fix: {verdict.SERVER_FIX}")
        early = {rank: steps[: points[0] + 1] for rank, steps in run.steps.items()}
        self._before_kill = run._replace(steps=early, has_ended=False)
        self._judge(expected, [*verdict.differences(expected, run)], "server kills", verdict.SERVER_FIX)
        stall = f"The longest stall was {verdict.longest_stall(expected, run, points[0]):.2f} s"
        print(f"  No difference. {stall}.")
        return f" and {_counted(len(points), 'server kill')}. {stall}"

    def _kill_script(self, expected: Start) -> int:
        """Returns the number of restarts."""
        points, first, previous = kills.of_script(expected), 0, None
        with self._script.trial() as trial:
            for kill in [*points, None]:
                if kill is None:
                    # One more step shows whether a script that has ended now trains on.
                    rest = len(expected.longest) - first + expected.has_ended
                    start = trial.start("Restarting, for the remaining steps", rest)
                else:
                    moment = "during" if kill.next_step == kill.step else "after"
                    until = f"until SIGKILL {moment} step {expected.shortest[kill.step]['counts'][0]}, {kill.where}"
                    title = f"{'Restarting' if previous else 'Running again'}, {until}"
                    start = trial.start(title, kill.step + 1 - first, kill.pause)
                if start.failure and previous is None:
                    raise Failed(f"before any kill, with the files of its first run, the command {start.failure}")
                if start.failure:
                    fix = verdict.RESTART_FIX + verdict.suspects(expected)
                    raise _Raises(f"The runs differ: the restart {start.failure}\nLikely fix: {fix}")
                found = [*verdict.differences(expected, start, first, is_last=kill is None)]
                if previous is None:
                    self._before_kill = start
                else:
                    found += verdict.repetitions(previous, start, first)
                self._judge(expected, found, "restarts")
                previous, first = start, first if kill is None else kill.next_step
        return len(points)

    def _judge(self, expected: Start, found: list[verdict.Difference], cause: str, fix: str | None = None) -> None:
        if real := [one for one in found if not one.may_be_noise(self._noisy)]:
            first = min(real, key=lambda one: one[:3])
            eviction = verdict.eviction_fix(expected)
            fix = eviction if eviction and first.is_in_rows else fix
            text = first.describe(len(expected.steps) > 1, fix)
            # The rows of a frozen table show only in the gradients.
            text += f"\nAnother possible cause: {eviction}" if eviction and first.part == "gradients" else ""
            text += verdict.suspects(expected) if fix is None else ""
            raise _Differs(f"The run with {cause} differs from the undisturbed one.\n{text}")


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'s' * (count != 1)}"
