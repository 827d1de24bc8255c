"""`restart_here` with heads that a fork cannot bring back, and after rewinds. The scripts have their own processes."""

import contextlib
import functools
import http.server
import os
import subprocess
import sys
import textwrap
import threading

import hosts
import pytest
from teams import eventually
from test_run import team  # noqa: F401

from evershard._launch.forking import orders
from evershard._launch.forking.orders import Action, Finding, Order, Report
from evershard._torch.compat import exit_status

# ruff: noqa: F811

STEPS = 24
#: Row N of the table counts how often sample N was trained.
SCRIPT = """
import atexit, multiprocessing, os, pathlib, shutil, subprocess, sys, tempfile, time
import torch
import evershard as es, evershard.torch as est

say = lambda *words: os.write(1, (" ".join(map(str, words)) + "\\n").encode())
say("head")
home, steps = pathlib.Path.cwd(), {steps}
cluster = es.connect(sys.argv[1], namespace=sys.argv[2])
data, options = lambda: range(steps), {{}}
def fault(): os.kill(os.getpid(), 9)
def before(sample):
    if sample == 10 and not est.from_environment().restart_count:
        fault()
{head}
model = torch.nn.Embedding.from_pretrained(torch.zeros(steps, 1), freeze=False)
est.restart_here(cluster, "run")
with est.Run(cluster, "run", model, es.SGD(lr=1.0), directory=home, lease=30, **options) as run:
    for sample in run.batches(torch.tensor([int(one)]) for one in data()):
        weight = before(int(sample)) or 1
        (-weight * run.model(sample).sum()).backward()
        run.optimizer.step()
        run.optimizer.zero_grad()
say("trained", *run.materialize().weight.int().flatten().tolist())
"""
ONCE = "trained" + " 1" * STEPS
#: Its lines are so long that no buffer holds the whole file.
LINES = "".join(f"{one:20000}\n" for one in range(STEPS))


class Job:
    def __init__(self, team, home, stack):
        self.team, self.home, self.stack = team, home, stack
        (home / "lines").write_text(LINES)

    def write(self, head):
        (self.home / "train.py").write_text(SCRIPT.format(head=textwrap.dedent(head), steps=STEPS))

    def start(self, stdin=subprocess.DEVNULL, **variables):
        command = [sys.executable, "train.py", ",".join(self.team.endpoints), self.team.namespace]
        environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", **variables}
        with open(self.home / "log", "a") as log:
            process = subprocess.Popen(command, cwd=self.home, env=environment, stdin=stdin, stdout=log, stderr=log)
        self.stack(contextlib.ExitStack()).callback(process.kill)
        return process

    def run(self, head, status=0, **more):
        self.write(head)
        assert self.start(**more).wait(170) == status, self.log

    @property
    def log(self):
        return (self.home / "log").read_text()

    def count(self, line):
        return self.log.splitlines().count(line)


@pytest.fixture
def job(team, tmp_path, enter):
    return Job(team, tmp_path, enter)


WAITS_FOR_A_REWIND = """
    options = {"fresh": True}
    os.environ["WEIGHT"] = os.environ.get("WEIGHT", "") + (home / "weight").read_text()
    scratch = tempfile.TemporaryDirectory(dir=home, prefix="scratch-")
    os.chdir(scratch.name)
    def before(sample):
        if sample == 4 and not est.from_environment().restart_count and not run.rank:
            cluster.checkpoint(home.as_uri(), "early")
        if sample == 10 and not (home / "rewound").exists():
            (home / f"waiting-{run.rank}").write_text(str(os.getpid()))
            while not (home / "rewound").exists():
                time.sleep(0.05)
        return int(os.environ["WEIGHT"])
"""


def rewind(job, ranks=1):
    """The change is in a file that the head reads."""
    eventually(lambda: len(list(job.home.glob("waiting-*"))) == ranks)
    (job.home / "weight").write_text("2")
    job.team.rewind("run", before_step=10, url=job.home.as_uri())
    (job.home / "rewound").touch()


@pytest.mark.parametrize("size", [1, 2])
def test_a_rewind_runs_the_script_again_as_it_was_started(job, size):
    (job.home / "weight").write_text("1")
    job.write(WAITS_FOR_A_REWIND)
    group = {"WORLD_SIZE": str(size), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(hosts.free_port())}
    ranks = [job.start(RANK=str(rank), **group) for rank in range(size)]
    rewind(job, size)
    assert [one.wait(170) for one in ranks] == [0] * size, job.log
    assert job.count("head") == 2 * size and job.count("trained" + " 1" * 4 + " 2" * 20) == size, job.log
    assert not list(job.home.glob("scratch-*"))


def test_a_rewind_between_a_fork_and_its_first_loop_counts_too(job):
    (job.home / "weight").write_text("1")
    job.write("""
        weight_now = int((home / "weight").read_text())
        def before(sample):
            if not est.from_environment().restart_count:
                {4: lambda: cluster.checkpoint(home.as_uri(), "early"), 10: fault}.get(sample, int)()
            return weight_now
        def data():
            if est.from_environment().restart_count:
                (home / "waiting-0").touch()
                while not (home / "rewound").exists():
                    time.sleep(0.05)
            return range(steps)
    """)
    rank = job.start()
    rewind(job)
    assert rank.wait(170) == 0 and job.count("trained" + " 1" * 4 + " 2" * 20), job.log


REWINDS_ITSELF = """
    WEIGHT = 1
    def before(sample):
        if sample == 4 and not est.from_environment().restart_count:
            cluster.checkpoint(home.as_uri(), "early")
        if sample == 10 and not est.from_environment().restart_count:
            if "EDITS" in os.environ:
                source = home / "train.py"
                source.write_text(source.read_text().replace("WEIGHT = " + "1", "WEIGHT = +2"))
            cluster.rewind("run", before_step=10, url=home.as_uri())
        return WEIGHT
"""


def test_an_unchanged_script_that_rewinds_itself_keeps_its_head(job):
    job.run(REWINDS_ITSELF + "    os.mkdir('only-once')")
    assert job.count(ONCE) and "keeps the old code" in job.log, job.log


def test_a_changed_script_that_rewinds_itself_runs_again(job):
    job.run(REWINDS_ITSELF, EDITS="1")
    assert job.count("trained" + " 1" * 4 + " 2" * 20), job.log


def test_a_temporary_cluster_is_not_lost_to_a_rewind(job):
    job.run(REWINDS_ITSELF + "    cluster = es.local(1, 1, durability='memory')", EDITS="1")
    assert job.count("head") == job.count(ONCE) == 1 and "es.local() has no dir=" in job.log, job.log


SOURCES = {
    "pipe": """
        source = subprocess.Popen(["cat", "lines"], stdout=subprocess.PIPE).stdout
        data = lambda: source
    """,
    "download": """
        import urllib.request
        source = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(os.environ["URL"])
        data = lambda: source
    """,
    "queue": """
        context = multiprocessing.get_context("fork")
        source = context.SimpleQueue()
        def produce():
            for item in [*range(steps), None]:
                source.put(item)
            time.sleep(200)
        context.Process(target=produce).start()
        data = lambda: iter(source.get, None)
        atexit.register(lambda pid=multiprocessing.active_children()[0].pid: os.kill(pid, 9))
    """,
    "filter": """
        program = subprocess.Popen(["sort", "-n"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        data = lambda: program.communicate("".join(f"{one}\\n" for one in range(steps)))[0].split()
    """,
}


@pytest.mark.parametrize("kind", SOURCES)
def test_a_stream_of_the_head_is_opened_again(job, enter, kind):
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=job.home)
    server = enter(http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    enter(contextlib.ExitStack()).callback(server.shutdown)
    job.run(SOURCES[kind], URL=f"http://127.0.0.1:{server.server_port}/lines")
    assert job.count(ONCE) and job.count("head") == 2, job.log
    assert job.log.index("cannot restore its position") < job.log.index("SIGKILL")


def test_a_script_that_always_fails_after_its_pipe_is_given_up(job):
    job.run(SOURCES["pipe"] + "    def before(sample): raise MemoryError", status=1)
    assert job.count("head") == orders.FRUITLESS_MAX and "gives up" in job.log, job.log


def test_data_on_standard_input_is_not_skipped(job, enter):
    source = enter(subprocess.Popen(["cat", job.home / "lines"], stdout=subprocess.PIPE))
    job.run("data = lambda: sys.stdin", status=1, stdin=source.stdout)
    assert "cannot return to its position" in job.log and "standard input" in job.log, job.log
    # The kill follows the tenth step, and no later one may train other lines.
    assert 1 <= job.team.jobs()[0]["workers"][0]["clock"] <= 10


def test_what_a_fork_can_restore_costs_no_second_head(job):
    job.run("""
        idle = subprocess.Popen(["echo", "unread"], stdout=subprocess.PIPE)
        copy = tempfile.TemporaryFile("w+")
        copy.write((home / "lines").read_text())
        copy.seek(0)
        os.mkdir("empty")
        (home / "empty" / "entry").touch()
        entries = os.scandir("empty")
        locks = [multiprocessing.Lock(), multiprocessing.RLock(), multiprocessing.BoundedSemaphore(1)]
        import concurrent.futures
        pool = concurrent.futures.ThreadPoolExecutor(1)
        pool.submit(time.sleep, 1)
        pool.shutdown(wait=False)
        def data():
            assert all(one.acquire(timeout=20) for one in locks)
            assert [one.name for one in entries] == ["entry"]
            return copy
    """)
    assert job.count(ONCE) == job.count("head") == 1, job.log


def test_a_lock_that_is_shared_with_a_process_of_the_head_causes_no_hang(job):
    job.run("""
        lock = multiprocessing.Lock()
        helper = multiprocessing.get_context("fork").Process(target=time.sleep, args=[200])
        helper.start()
        atexit.register(os.kill, helper.pid, 9)
        def data():
            assert lock.acquire(timeout=20)
            return range(steps)
    """)
    assert job.count(ONCE), job.log


UNPACKS = """
    folder = tempfile.mkdtemp(dir=home)
    atexit.register(shutil.rmtree, folder)
    atexit.register(say, "cleaned")
    for one in range(steps):
        pathlib.Path(folder, f"{one:02}").touch()
    data = lambda: sorted(os.listdir(folder))
"""


@pytest.mark.parametrize("ending", ["sys.exit(1)", "raise SystemExit('a message')"])
def test_only_the_last_child_runs_the_heads_exit_handlers(job, ending):
    if "raise" in ending and sys.version_info < (3, 12):
        pytest.skip("this Python shows only sys.exit")
    job.run(UNPACKS + f"    def fault(): {ending}")
    assert job.count(ONCE) == job.count("head") == job.count("cleaned") == 1, job.log


def test_the_heads_exit_handlers_run_when_the_ranks_give_up(job):
    job.run(UNPACKS + "    def before(sample): sys.exit(1)", status=1)
    assert job.count("cleaned") == 1 and job.log.count("has failed") == orders.FRUITLESS_MAX, job.log


def test_deleted_temporary_files_are_made_again(job):
    job.run("""
        scratch = tempfile.TemporaryDirectory()
        for one in range(steps):
            pathlib.Path(scratch.name, f"{one:02}").touch()
        data = lambda: sorted(one.name for one in pathlib.Path(scratch.name).glob("*"))
        def fault():
            with scratch:
                raise MemoryError
    """)
    assert job.count(ONCE), job.log


def test_native_threads_are_named_at_the_first_start(job):
    job.run("""
        import ctypes
        from evershard._launch.forking import parent
        libc, threads = ctypes.CDLL(None), [ctypes.c_ulong(), ctypes.c_ulong()]
        for thread in threads:
            libc.pthread_create(ctypes.byref(thread), None, libc.pause, None)
        libc.pthread_setname_np(threads[0], b"frames-3")
        parent._BLOCKED_SECONDS = 0.5
        def fault():
            import threading
            woken = threading.Event()
            watch = f"until grep -q 'for a thread' log; do sleep 0.1; done; kill -9 {os.getpid()}"
            subprocess.Popen(watch, shell=True)
            woken.wait()
    """)
    assert job.log.count("native threads ['frames']") == 1 and job.count(ONCE), job.log


def test_a_plain_head_prints_no_limit(job):
    job.run("import numpy; numpy.ones((300, 300)) @ numpy.ones((300, 300))", OMP_NUM_THREADS="2", stdin=subprocess.PIPE)
    assert job.count(ONCE) and "fork lacks" not in job.log and "cannot" not in job.log, job.log


def test_a_parallel_tokenizer_works_on_both_sides(job):
    if not hasattr(pytest.importorskip("tokenizers").Tokenizer, "encode_batch"):
        pytest.skip("this version has another interface")
    head = """
        from tokenizers import Tokenizer, models
        words = Tokenizer(models.WordLevel({str(one): one for one in range(steps)}, "0"))
        data = lambda: [one.ids[0] for one in words.encode_batch([str(one) for one in range(steps)])]
        data()
    """
    job.run(head, TOKENIZERS_PARALLELISM="true", RAYON_NUM_THREADS="2")
    assert job.count(ONCE), job.log


ENDINGS = {
    "sys.exit(1)": True,
    "sys.exit('text')": True,
    "sys.exit()": False,
    "sys.exit(3)": False,
    "try: sys.exit(1)\nexcept SystemExit as error: error.code": False,
    "import _thread, time; _thread.start_new_thread(lambda: sys.exit(1), ()); time.sleep(0.2)": False,
}


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("version", ["sys.version_info", "(3, 11)"])
def test_an_exit_handler_learns_of_status_1(ending, version):
    lines = [
        "import atexit, runpy, sys",
        f"module = runpy.run_path({exit_status.__file__!r})",
        f"sys.version_info = {version}",
        "status = module['ExitStatus']()",
        "atexit.register(lambda: print(status.is_failure))",
    ]
    done = subprocess.run([sys.executable, "-c", "\n".join([*lines, ending])], capture_output=True, text=True)
    assert done.stdout == f"{ENDINGS[ending]}\n" and (done.returncode == 1) == ENDINGS[ending], done.stderr


@pytest.mark.parametrize(
    ("first", "second", "action"),
    [
        (Finding.NOTHING, Finding.PENDING, Action.STOP),
        (Finding.NOTHING, Finding.REWOUND, Action.RERUN),
        (Finding.USED_UP, Finding.NOTHING, Action.RERUN),
        (Finding.REWOUND, Finding.REWOUND | Finding.OWN_REWIND, Action.RUN),
        (Finding.REWOUND | Finding.CHANGED, Finding.REWOUND | Finding.OWN_REWIND, Action.RERUN),
        (Finding.REWOUND, Finding.CANNOT_RERUN, Action.RUN),
    ],
)
def test_all_ranks_run_their_script_again_or_none(first, second, action):
    reports = [Report(1, findings=first), Report(1, findings=second)]
    assert orders.decide(Order(1), reports, bool).action == action
