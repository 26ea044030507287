"""Rearranges the linked program with LLVM's BOLT, so that the code of common calls lies together.

BOLT first makes a program that counts its own branches. Local clusters run that under load, and
their counts are the profile.
"""

import os
import re
import resource
import shlex
import struct
import subprocess
from contextlib import suppress
from pathlib import Path

import payload
import toolchain
from host import MACHINE, Failure, expect, retry, run, say, scratch_directory, write

# The oldest that was tried. Debian 12 and Ubuntu 24.04 both have it.
PACKAGES = "bolt-19 libbolt-19-dev"
LLVM = Path("/usr/lib/llvm-19")
BOLT = LLVM / "bin/llvm-bolt"

# BOLT can move a function only if the program lists all references to it.
LINK_FLAG = "-Clink-arg=-Wl,--emit-relocs"

# The training, as options of `coracle-bench versus`. Each load gets a new cluster of three nodes.
LOADS = (
    "--load=gets,puts --callers=2",
    "--load=gets,puts --callers=64 --unary",
    "--load=gets,puts,short-scans,transfers,votes --callers=128",
    "--load=pushes,import --records=100000",
)
# Instrumenting the program takes 17 GiB.
TRAINING_GIB = 20
# Limits each line of LOADS, and each wait for its profiles.
TIMEOUT = 900
# Limits the processor time for writing a profile, which takes about 3 s. A node that is killed
# inside a lock of the counters leaves its writer spinning, after a valid part of the profile.
WRITER_SECONDS = 20

# The benchmark kills its nodes. With a sleep time, a child process writes the profile after that.
INSTRUMENT = (
    *("--instrument", "--instrumentation-file=profile"),
    *("--instrumentation-sleep-time=3600", "--instrumentation-no-counters-clear"),
)
# Only nodes count, and each writes its profile into a directory of its own.
SCRIPT = """#!/bin/sh
[ "$1" = server ] || exec {plain} "$@"
cd "$(mktemp -d "${{0%/*}}/run-XXXXXX")" && exec "${{0%/*}}/counting" "$@"
"""
# --lite leaves functions alone that never ran. The note "bolt-info" would hold temporary paths.
# For --use-gnu-stack, see _forbid_code_on_stack.
REARRANGE = (
    *("--lite", "--reorder-blocks=ext-tsp", "--reorder-functions=cdsort", "--split-functions"),
    *("--split-all-cold", "--update-debug-sections", "--use-gnu-stack", "--bolt-info=0"),
)

# With this library preloaded, Rust's standard library panics when the program first reads a clock.
FAILING_CLOCK = "int clock_gettime(int clock, void *time) { return -1; }\n"

PT_NOTE, PT_GNU_STACK, READ_WRITE = 4, 0x6474E551, 6
PROGRAM_HEADER = struct.Struct("<2I6Q")


def obstacle(*, trains: bool = False) -> str | None:
    """Says why this machine cannot arrange a program, or cannot train it first."""
    if MACHINE != "x86_64":
        return f"BOLT is used only on x86_64, not on {MACHINE}"
    if not (BOLT.exists() and (LLVM / "lib/libbolt_rt_instr.a").exists()):
        return f"BOLT is missing; run `apt-get install {PACKAGES}` and `./x package arrange`"
    if trains and os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") < TRAINING_GIB << 30:
        return f"training needs {TRAINING_GIB} GiB of memory; pass a larger machine's --profile"
    return None


def train(plain: Path, bench: Path, profile: Path) -> None:
    """Writes the profile of a program."""
    with scratch_directory() as scratch:
        say("instrumenting the program")
        counting, script = scratch / "counting", scratch / "coracle"
        run(BOLT, plain, "-o", counting, *INSTRUMENT, f"--instrumentation-binpath={counting}")
        write(script, SCRIPT.format(plain=shlex.quote(str(plain))), 0o755)
        for load in LOADS:
            say(f"training it: {load}")
            options = ["--rounds=1", "--warmup=0", "--seconds=3", f"--dir={scratch}"]
            run(bench, "versus", script, *load.split(), *options, timeout=TIMEOUT)
            for writer in _processes_of(counting):
                with suppress(ProcessLookupError):
                    resource.prlimit(writer, resource.RLIMIT_CPU, (WRITER_SECONDS, WRITER_SECONDS))
            retry(lambda: expect(not _processes_of(counting), f"{counting} still runs"), TIMEOUT)
        parts = [file for file in scratch.glob("run-*/profile") if file.stat().st_size]
        expect(parts, "the training left no profile")
        run(LLVM / "bin/merge-fdata", *parts, "-o", scratch / "merged")
        (scratch / "merged").replace(profile)


def rearrange(plain: Path, profile: Path, arranged: Path) -> None:
    """Writes the arranged program, and checks it in the form in which it is packed."""
    say(f"arranging the program by {profile}")
    log = run(BOLT, plain, "-o", arranged, f"--data={profile}", *REARRANGE)
    used = re.search(r"([1-9]\d*) out of \d+ functions .* non-empty execution profile", log)
    if not used:
        raise Failure(f"{profile} names no function of {plain}:\n{log}")
    _forbid_code_on_stack(arranged)
    with scratch_directory() as scratch:
        packed = scratch / "coracle"
        payload.split(arranged, packed, scratch / "coracle.debug")
        headers = run("readelf", "--wide", "--program-headers", packed)
        expect(re.search(r"GNU_STACK .* RW ", headers), f"the stack is executable:\n{headers}")
        source, clock = scratch / "clock.c", scratch / "clock.so"
        write(source, FAILING_CLOCK)
        run(toolchain.environment()["CC"], "-shared", "-fPIC", source, "-o", clock)
        before, after = _backtrace(plain, clock), _backtrace(packed, clock)
        expect(before == after, f"a backtrace has changed from\n{before}\nto\n{after}")
    say(f"arranged {used[1]} functions; a panic unwinds with the same backtrace")


def _processes_of(program: Path) -> list[int]:
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        # It may have ended, or belong to another user.
        with suppress(OSError):
            if (process / "exe").samefile(program):
                found.append(int(process.name))
    return found


def _forbid_code_on_stack(program: Path) -> None:
    """Restores the header PT_GNU_STACK in place of the last PT_NOTE, which no loader needs.

    By default, BOLT moves all headers to make room for its segment. GNU objcopy breaks such a
    program, and after LLVM's, Linux before 5.18 may not find its headers. So BOLT overwrites
    PT_GNU_STACK instead, without which stacks would be executable.
    """
    with program.open("r+b") as file:
        # These are e_phoff and e_phnum.
        start, count = struct.unpack("<32xQ16xH", file.read(58))
        file.seek(start)
        headers = PROGRAM_HEADER.iter_unpack(file.read(count * PROGRAM_HEADER.size))
        notes = [at for at, header in enumerate(headers) if header[0] == PT_NOTE]
        expect(notes, f"{program} has no header PT_NOTE")
        file.seek(start + notes[-1] * PROGRAM_HEADER.size)
        file.write(PROGRAM_HEADER.pack(PT_GNU_STACK, READ_WRITE, 0, 0, 0, 0, 0, 16))


def _backtrace(program: Path, clock: Path) -> str:
    """Returns the files and lines of a panic in code that was moved."""
    env = {**os.environ, "LD_PRELOAD": str(clock), "RUST_BACKTRACE": "1"}
    command = [str(program), "completion", "bash"]
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    frames = done.stderr.partition("stack backtrace:\n")[2]
    # A panic that cannot unwind aborts instead.
    is_unwound = done.returncode == 101 and frames
    expect(is_unwound, f"{program} should panic, but exited with {done.returncode}\n{done.stderr}")
    return "\n".join(re.findall(r"^ +at (.+)", frames, re.MULTILINE))
