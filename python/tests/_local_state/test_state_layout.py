"""Python writes the state table in the layout that the servers and tools read."""

from pathlib import Path
from types import SimpleNamespace

from evershard import _notes
from evershard._local_state import table
from evershard._local_state.table import Note, StateTable, Stored

GOLDEN = Path(__file__).parents[3] / "proto/golden/state-table.txt"


def span(ids):
    return f"{int(ids[0]):x}..{int(ids[-1]) + 1:x}"


def test_the_layout_is_that_of_the_golden_file():
    written = []
    rows = SimpleNamespace(assign=lambda ids, floats: written.extend(floats))
    cluster = SimpleNamespace(create_table=lambda name, dim: rows)
    StateTable(cluster, "ml").put(0, "start", 1, bytes.fromhex("010203ffffff07"))
    assert GOLDEN.read_text().splitlines() == [
        f"floats per row: {len(written[0])}",
        f"bytes 010203ffffff07: {written[0][:4].tolist()}",
        f"description: {span(_notes.ids_of(Note.DESCRIPTION))}",
        f"index: {span(_notes.ids_of(Note.INDEX))}",
        f"rank 5, digest 0123456789, 12289 bytes: {span(table._ids(5, Stored('', 0, 12289, '0123456789')))}",
    ]
