"""Generates the single-file copy of the package in examples/python. With --check, it fails if that copy is stale."""

import re
import sys
from collections import defaultdict
from graphlib import TopologicalSorter
from pathlib import Path

HERE = Path(__file__).resolve().parent
TARGET = HERE.parent.parent / "examples" / "python"
NOTICE = "# Code generated from client/python by bundle.py. DO NOT EDIT.\n"
IMPORT = re.compile(r"^(?:from (\S+) )?import (.*)\n", re.MULTILINE)


def bundle() -> str:
    sources = {f".{path.stem}": path.read_text("utf-8") for path in sorted(HERE.glob("kvd/*.py"))}
    needs = {name: [m for m, _ in IMPORT.findall(text) if m in sources] for name, text in sources.items()}

    imports: dict[str, set[str]] = defaultdict(set, {"": {"sys"}})
    bodies = []
    for name in TopologicalSorter(needs).static_order():
        for module, names in IMPORT.findall(sources[name]):
            if module not in sources and names != "kvd as _settings":
                imports[module].update(names.split(", "))
        _, _, code = sources[name].split('"""', 2)
        bodies.append(IMPORT.sub("", code).strip())

    head = [sources[".__init__"].splitlines()[0], ""]
    head += [f"import {name}" for name in sorted(imports.pop(""))]
    head += [f"from {module} import {', '.join(sorted(names))}" for module, names in sorted(imports.items())]
    head += ["", "_settings = sys.modules[__name__]"]
    return "\n\n\n".join(["\n".join(head), *bodies]) + "\n"


def main() -> None:
    files = {"kvd.py": bundle(), "build_backend.py": (HERE / "build_backend.py").read_text("utf-8")}
    for name, text in files.items():
        if sys.argv[1:] != ["--check"]:
            (TARGET / name).write_text(NOTICE + text, "utf-8")
        elif (TARGET / name).read_text("utf-8") != NOTICE + text:
            sys.exit(f"examples/python/{name} is stale: run 'python3 client/python/bundle.py' and commit")


if __name__ == "__main__":
    main()
