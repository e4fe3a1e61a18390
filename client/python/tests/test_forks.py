"""Only the process that has taken a lock or a job releases or settles it. Each test runs a program of its own."""

import subprocess
import sys
import textwrap

import kvd
from support import ENDPOINTS, Case

PRELUDE = """
import asyncio, os, sys, threading, kvd
name, endpoints = sys.argv[1], sys.argv[2:]
client = kvd.Client(endpoints)

def child_status():
    return os.waitstatus_to_exitcode(os.wait()[1])
"""


class TestForks(Case):
    def run_program(self, code: str) -> list[str]:
        command = [sys.executable, "-uc", PRELUDE + textwrap.dedent(code), self.name, *ENDPOINTS]
        result = subprocess.run(command, capture_output=True, text=True, timeout=120)
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stdout.splitlines()

    def test_child_leaves_the_lock(self) -> None:
        lines = self.run_program("""
            parent = os.getpid()
            for ending in "exit", "end of the block":
                with client.hold(name, 600):
                    if os.fork() != 0:
                        print(child_status(), bool(client.leader(name)))
                    elif ending == "exit":
                        sys.exit(3)
                if os.getpid() != parent:
                    sys.exit(4)
        """)
        self.assertEqual((lines, self.client.leader(self.name)), (["3 True", "4 True"], None))

    def test_child_leaves_the_lock_of_asyncio(self) -> None:
        lines = self.run_program("""
            async def main():
                async with kvd.AsyncClient(endpoints).hold(name, 600):
                    if os.fork() == 0:
                        sys.exit(3)
                    print(child_status(), bool(client.leader(name)))

            asyncio.run(main())
        """)
        self.assertEqual((lines, self.client.leader(self.name)), (["3 True"], None))

    def test_child_writes_for_as_long_as_its_parent_has_the_lock(self) -> None:
        lines = self.run_program("""
            with client.hold(name, 8) as held:
                if os.fork() == 0:
                    held.wait_lost()  # the copy is not renewed
                    print(client.increment(name))
                    client.unlock(held.lock)
                    try:
                        client.increment(name)
                    except kvd.Error as error:
                        print(error.reason)
                    sys.exit()
                os._exit(child_status())
        """)
        self.assertEqual(lines, ["1", "fenced"])

    def test_child_leaves_the_job(self) -> None:
        lines = self.run_program("""
            def handle(job):
                if os.fork() == 0:
                    return {"exit": lambda: sys.exit(3), "raise": lambda: 1 / 0, "return": lambda: None}[job.text]()
                print(job.text, child_status(), client.depth(name).taken)
                stop.set()

            async def handle_async(job):
                handle(job)

            for work in [
                lambda: client.work(name, handle, stop=stop),
                lambda: client.work(name, handle, stop=stop, concurrency=2),
                lambda: asyncio.run(kvd.AsyncClient(endpoints).work(name, handle_async, stop=stop)),
            ]:
                for ending in "exit", "raise", "return":
                    stop = threading.Event()
                    client.push(name, ending)
                    work()
        """)
        self.assertEqual(lines, ["exit 3 1", "raise 1 1", "return 0 1"] * 3)
        self.assertEqual(self.client.depth(self.name), kvd.Depth(0, 0, 0, 0))

    def test_exception_of_a_child_propagates_from_work(self) -> None:
        lines = self.run_program("""
            def handle(job):
                if os.fork() == 0:
                    raise KeyError
                print(child_status())
                stop.set()

            stop = threading.Event()
            client.push(name, "")
            try:
                client.work(name, handle, stop=stop)
            except KeyError:
                sys.exit(5)
        """)
        self.assertEqual(lines, ["5"])
