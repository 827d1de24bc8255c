"""Scripts with `restart_here` that rely on a head which runs only once."""

import subprocess
import sys
import textwrap
from pathlib import Path

import torch

from corpus import program

SCRIPT = """
import atexit, multiprocessing, os, pathlib, subprocess, sys, tempfile
import torch
import evershard as es, evershard.torch as est

os.mkdir("output")
cluster, scratch = es.connect(sys.argv[1], namespace=sys.argv[2]), pathlib.Path(sys.argv[3])
note = lambda text: print(text, file=open("output/log", "a"), flush=True)
def at(step): pass
def fault(): os.kill(os.getpid(), 9)
{head}
model = torch.nn.Embedding.from_pretrained(torch.zeros(12, 1), freeze=False)
est.restart_here(cluster, "run")
with est.Run(cluster, "run", model, es.SGD(lr=1.0), directory=scratch, lease=30) as run:
    for ids in run.batches(torch.arange(12)[:, None]):
        at(run.step)
        if run.step == 8 and not est.from_environment().restart_count:
            fault()
        (-run.model(ids).sum()).backward()
        run.optimizer.step()
        run.optimizer.zero_grad()
torch.save(run.materialize().weight.data, scratch / "weights")
"""
REWINDS = """
    def at(step):
        if step == 3 and not est.from_environment().restart_count:
            cluster.checkpoint((scratch / "checkpoints").as_uri(), "early")
    def fault():
        cluster.rewind("run", before_step=8, url=(scratch / "checkpoints").as_uri())
"""
HEADS = {
    "rewinds_itself": REWINDS,
    "rewinds_its_own_servers": REWINDS + "    cluster = es.local(1, 1)",
    "has_an_idle_program": "program = subprocess.Popen(['cat'], stdin=subprocess.PIPE, stdout=subprocess.PIPE)",
    "logs_to_a_file_of_the_head": """
        log = open("output/steps", "w+", buffering=1)
        def at(step): print(step, file=log)
        def fault():
            # This call commits step 7, so that only step 8 is logged twice.
            run.module.table.size()
            os.kill(os.getpid(), 9)
    """,
    "sends_to_a_process": """
        queue = multiprocessing.SimpleQueue()
        multiprocessing.get_context("fork").Process(target=lambda: list(iter(queue.get, 11)), daemon=True).start()
        at = queue.put
    """,
    "remembers_in_an_event": """
        has_failed = multiprocessing.Event()
        def fault():
            has_failed.set()
            sys.exit(1)
        def at(step):
            if step == 11:
                note(has_failed.is_set())
    """,
    "has_used_other_programs": """
        import shelve, socket, sqlite3
        ended = subprocess.Popen(["echo", "a"], stdout=subprocess.PIPE, text=True)
        note(ended.stdout.read())
        unbuffered = subprocess.Popen(["cat"], stdin=subprocess.PIPE, bufsize=0)
        ends = [one.makefile("rb") for one in socket.socketpair()]
        database, shelf = sqlite3.connect(scratch / "base"), shelve.open(str(scratch / "shelf"))
        folder, spool = os.open(".", os.O_PATH), tempfile.SpooledTemporaryFile()
        with multiprocessing.get_context("fork").Pool(1) as pool:
            note(pool.map(abs, [-1]))
        with tempfile.TemporaryDirectory() as gone:
            pass
    """,
    "asks_a_manager": """
        seen = multiprocessing.get_context("fork").Manager().dict(start=0)
        def at(step):
            seen[step] = len(seen)
    """,
    "catches_its_own_exit": """
        atexit.register(note, "the end")
        def at(step):
            try:
                sys.exit(1)
            except SystemExit:
                pass
    """,
}


@program(each={name: {"head": head} for name, head in HEADS.items()})
def keeps_its_head(script, head):
    source = script.scratch / "train.py"
    source.write_text(SCRIPT.format(head=textwrap.dedent(head)))
    command = [sys.executable, source, ",".join(script.cluster.endpoints), script.namespace, script.scratch]
    script.expect("status", subprocess.run(command, stdin=subprocess.DEVNULL, timeout=180).returncode, 0)
    script.expect("weights", torch.load(script.scratch / "weights"), torch.ones(12, 1))
    script.note("output", {one.name: one.read_text() for one in sorted(Path("output").iterdir())})
