"""A campaign with every kind of input. It runs with the released package or with today's, whichever is on the path.

`python mixed_campaign.py ADDRESS STEP...` prints the keys of the jobs that it has run.
"""

from __future__ import annotations

import json
import sys

from agi.core.dht import SyncDHTClient


def submit(film, frame_body, if_changed):
    options = {"if_changed": if_changed}
    frame, broken = film.submit_many([frame_body, b""], keys=["frame", "broken"], **options)
    approval = film.submit(b"", key="approval", delay=3600, **options)
    approval.resolve(b"yes")
    finder = film.submit(b"", key="finder", after=[approval], **options)
    report = film.submit(b"", key="report", after=[frame, broken], any_outcome=True, **options)
    film.submit(b"", key="last", after=[finder, report], **options)


def work(film, ran):
    def function(body):
        job = film.current_job()
        ran.add(job.key)
        inputs = job.dependencies()
        if job.key == "broken":
            return job.fail("on purpose", retry=False)
        if job.key == "finder" and len(inputs) == 1:
            return job.postpone(after=[film.handle(key="frame")])
        return body + b"".join(each.result() for each in inputs if each.status().state == "done")

    film.work(function, idle=0)


if __name__ == "__main__":
    ran = set()
    with SyncDHTClient.open(sys.argv[1], timeout=60) as client:
        film = client.queue("film")
        for step in sys.argv[2:]:
            if step == "work":
                work(film, ran)
            elif step == "touch":  # A hold rewrites the record, which drops the fields that its release lacks.
                client.queue("other").submit(b"", after=[film.handle(key=key) for key in ("approval", "finder")])
            else:
                submit(film, *((b"dusk", "rerun") if step == "correct" else (b"typo", step)))
    sys.stdout.write(json.dumps(sorted(ran)) + "\n")
