"""The blocking clients work in servers that use them and then fork, with or without fork hooks."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(not hasattr(os, "fork"), reason="requires fork"),
]

APPLICATION_DIR = Path(__file__).with_name("forking_application")
RUN_UWSGI = "import pyuwsgi; pyuwsgi.run()"
USERS = 8
VISITS = 6
TIMEOUT_S = 90


@pytest.fixture
def start(environment, import_path, tmp_path):
    """Return a function that starts a Python program which can import the application."""
    variables = environment | {
        "PYTHONPATH": os.pathsep.join((import_path, str(APPLICATION_DIR))),
        "PREFIX": tmp_path.name,
    }
    processes = []

    def start_program(*arguments, **options):
        process = subprocess.Popen(
            [sys.executable, *arguments],
            cwd=tmp_path,
            env=os.environ | variables,
            start_new_session=True,
            **options,
        )
        processes.append(process)
        return process

    yield start_program
    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.communicate()


def wait_for_files(server, directory, pattern, count):
    deadline_s = time.monotonic() + TIMEOUT_S
    while len(paths := sorted(directory.glob(pattern))) < count:
        assert server.poll() is None
        assert time.monotonic() < deadline_s, f"only {len(paths)} of {count} files exist"
        time.sleep(0.1)
    return paths


def check_visits(visits):
    """Check the results of `visit`, given as a list for each user."""
    for user, results in enumerate(visits):
        assert [(result["cached"], result["secret"]) for result in results] == [
            (user, user)
        ] * VISITS
    results = [result for results in visits for result in results]
    # The application's own visit has the number 1.
    assert sorted(result["number"] for result in results) == list(range(2, USERS * VISITS + 2))
    assert len({result["message"] for result in results}) == len(results)
    workers = {(result["pid"], result["client_id"]) for result in results}
    assert len(workers) == len({client_id for _, client_id in workers})


def visit_site(listener):
    url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def visit(user):
        with opener.open(f"{url}?{user}", timeout=TIMEOUT_S) as response:
            return json.load(response)

    with ThreadPoolExecutor(USERS) as pool:
        check_visits(
            list(pool.map(lambda user: [visit(user) for _ in range(VISITS)], range(USERS)))
        )


@pytest.mark.parametrize("worker", ["gevent", "gthread"])
def test_preloaded_gunicorn_workers(start, worker):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        options = f"--preload -w2 --threads=4 -k {worker} --bind=fd://{listener.fileno()}".split()
        start(
            "-m", "gunicorn", *options, "--no-control-socket", "web", pass_fds=[listener.fileno()]
        )
        visit_site(listener)


@pytest.mark.skipif(not find_spec("pyuwsgi"), reason="requires uWSGI")
@pytest.mark.parametrize(
    "flags", ["--master", "--master --threads 3", "", "--master --py-call-uwsgi-fork-hooks"]
)
def test_uwsgi_workers(start, flags):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        options = f"--http-socket fd://{listener.fileno()} --processes 3 --module web --need-app"
        start("-c", RUN_UWSGI, *options.split(), *flags.split(), pass_fds=[listener.fileno()])
        visit_site(listener)


@pytest.mark.skipif(not find_spec("pyuwsgi"), reason="requires uWSGI")
def test_background_threads_do_not_deadlock_uwsgi_workers(start, tmp_path):
    options = "--http-socket 127.0.0.1:0 --processes 24 --module announcing_web --need-app"
    server = start("-c", RUN_UWSGI, *options.split())
    wait_for_files(server, tmp_path, "worker-*", 24)


@pytest.mark.skipif(not find_spec("celery"), reason="requires Celery")
def test_celery_prefork_workers(start, tmp_path):
    for name in ("broker", "results"):
        (tmp_path / name).mkdir()
    worker = start(
        "-m", "celery", "-A", "tasks", "worker", "--concurrency", "3", "--without-mingle"
    )
    assert start("-m", "tasks", str(USERS), str(VISITS)).wait(TIMEOUT_S) == 0
    paths = wait_for_files(worker, tmp_path, "results/*.json", USERS)
    check_visits([json.loads(path.read_text()) for path in paths])


def test_fork_in_c(start):
    program = start("-m", "fork_in_c", str(USERS), str(VISITS), stdout=subprocess.PIPE)
    output, _ = program.communicate(timeout=TIMEOUT_S)
    assert program.returncode == 0
    check_visits([results for _, results in sorted(map(json.loads, output.splitlines()))])
