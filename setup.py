"""Builds the Cython hot path of ``ext/`` into the package ``tenure.cluster``.

The mirror tree ``ext/cluster`` with ``include_path=["ext"]`` lets the modules cimport each other by the names that they have
once installed. Everything else about the distribution is in ``pyproject.toml``.
"""

from __future__ import annotations

import os
import runpy
import shlex
import sys
from pathlib import Path

from Cython.Build import cythonize
from setuptools import Extension, find_packages, setup

ROOT = Path(__file__).parent
# They are compiled side by side, so the two large ones begin: _wire and _table.
SOURCES = sorted((ROOT / "ext" / "cluster").glob("*.pyx"), reverse=True)
GENERATED = Path("build/protocol")
# Debug information takes a third of the compiler's time. Your CFLAGS come last and win: CFLAGS=-g brings it back.
FLAGS = ["-O3", "-g0", *shlex.split(os.environ.get("CFLAGS", ""))]

# The numbers and arguments of the protocol stand in Python, in cluster/protocol.
sys.path.insert(0, str(ROOT / "src"))
runpy.run_path(str(ROOT / "ext" / "protocol.py"))["write"](GENERATED)

setup(
    # src/tenure/cluster is a link to the folder cluster/.
    packages=find_packages("src"),
    py_modules=["cluster", "pytest_tenure"],
    package_dir={"": "src"},
    package_data={"tenure": ["py.typed", "web/page.*"], "tenure.cluster": ["py.typed", "*.pyi"]},
    options={"build_ext": {"parallel": os.cpu_count()}},
    ext_modules=cythonize(
        [
            Extension(f"tenure.cluster.{source.stem}", [str(source.relative_to(ROOT))], extra_compile_args=FLAGS)
            for source in SOURCES
        ],
        include_path=["ext", str(GENERATED)],
        build_dir="build/cython",
        compiler_directives={"language_level": "3", "boundscheck": False, "wraparound": False, "cdivision": True},
    ),
)
