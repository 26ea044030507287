"""Makes the package for RHEL, Fedora and their relatives."""

import shutil
from pathlib import Path

from host import install, run, write
from payload import COMPLETIONS, DOCUMENTS, NEEDRESTART, UNITS, Payload, script, set_times
from release import DESCRIPTION, LICENSE, SUMMARY

# A scriptlet's argument is the number of versions that remain installed.
SPEC = """\
Name: coracle
Version: {version}
Release: 1
Summary: {summary}
License: {license}
Requires(post): /usr/sbin/groupadd /usr/sbin/useradd
Recommends: ca-certificates

%description
{description}

%install
cp -a "{root}/." "%{{buildroot}}"

%post
set -e
{after_install}
%preun
[ "$1" = 0 ] || exit 0
set -e
{before_removal}
%postun
[ "$1" = 0 ] || exit 0
{after_removal}
%files
%defattr(-,root,root,-)
/usr/bin/coracle*
/usr/share/coracle
{units}
{completions}
%doc /usr/share/man/man1/*
%docdir /usr/{documents}
/usr/{documents}
%config(noreplace) /{needrestart}
"""

MACROS = {
    # The program is already stripped as far as it should be.
    "__os_install_post": "%{nil}",
    "debug_package": "%{nil}",
    "_build_id_links": "none",
    "_binary_payload": "w6.gzdio",
    # FIPS mode refuses weaker digests than SHA-256.
    "_binary_filedigest_algorithm": "8",
    "_buildhost": "localhost",
    "use_source_date_epoch_as_buildtime": "1",
}


def make(payload: Payload, scratch: Path, output: Path) -> None:
    """Writes the .rpm. rpmbuild derives the dependencies on libraries from the program."""
    root = scratch / "root"
    payload.copy_to_root(root)
    set_times(root, payload.time)
    spec = SPEC.format(
        version=payload.version,
        summary=SUMMARY,
        license=LICENSE,
        description=DESCRIPTION,
        root=root,
        after_install=script("after-install"),
        before_removal=script("before-removal"),
        after_removal=script("after-removal"),
        units="\n".join(f"/usr/{unit}" for unit in UNITS if (root / "usr" / unit).exists()),
        completions="\n".join(f"/usr/{path}" for path in COMPLETIONS.values()),
        documents=DOCUMENTS,
        needrestart=NEEDRESTART,
    )
    shutil.move(from_spec(spec, scratch, payload.time), output)


def from_spec(spec: str, scratch: Path, time: int) -> Path:
    """Runs rpmbuild in a scratch directory, and returns the package."""
    install("rpm")
    write(scratch / "package.spec", spec)
    macros = MACROS | {"_topdir": str(scratch), "_dbpath": str(scratch / "database")}
    defines = [f"--define={name} {value}" for name, value in macros.items()]
    run("rpmbuild", "-bb", *defines, scratch / "package.spec", env={"SOURCE_DATE_EPOCH": str(time)})
    [package] = scratch.glob("RPMS/*/*.rpm")
    return package
