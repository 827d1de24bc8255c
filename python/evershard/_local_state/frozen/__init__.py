"""Keeps frozen parameters out of each step's state, so that its cost follows what changes.

The first rank uploads such a tensor once (`uploads`), and the states then have a *reference* to its rows (`keeping`).
Before each commit, every rank checks that the tensor still has the uploaded bytes (`watching`). One that does not is
part of that commit's state again, like any other tensor. So no write depends on an upload, and none is lost.
A device makes that check itself (`fingerprints`), and with ``overlap=True`` it ends behind the next step (`revising`).

A reader of a state takes a referenced tensor from its own model if that has the same checksum, and otherwise from
the rows (`fetching`).
"""
