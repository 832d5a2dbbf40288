"""`bad_disk.py DIR MOUNT` mirrors a directory through FUSE. Reading a page that contains `unreadable` fails with EIO."""

import errno
import importlib
import os
import sys
from typing import Any

# The package is installed only for the interpreter that runs this file.
fuse = importlib.import_module("mfusepy")
FOLDER, MOUNT = map(os.path.abspath, sys.argv[1:])


def fields(result: object, prefix: str, names: str) -> dict[str, Any]:
    return {prefix + name: getattr(result, prefix + name) for name in names.split()}


class BadDisk:
    """The file system operations that a node needs. Hard links are not among them."""

    use_ns = True

    def getattr(self, path: str, _file: int | None = None) -> dict[str, Any]:
        return fields(os.stat(FOLDER + path), "st_", "mode nlink size uid gid blocks")

    def statfs(self, _path: str) -> dict[str, Any]:
        return fields(os.statvfs(FOLDER), "f_", "bsize frsize blocks bfree bavail")

    def open(self, path: str, *_: object) -> int:
        return os.open(FOLDER + path, os.O_RDWR | os.O_CREAT, 0o600)

    create = open

    def read(self, _path: str, size: int, offset: int, file: int) -> bytes:
        content = os.pread(file, size, offset)
        if b"unreadable" in content:
            raise fuse.FuseOSError(errno.EIO)
        return content

    def write(self, _path: str, content: bytes, offset: int, file: int) -> int:
        return os.pwrite(file, content, offset)

    def truncate(self, path: str, length: int, _file: int | None = None) -> None:
        os.truncate(FOLDER + path, length)

    def rename(self, old: str, new: str) -> None:
        os.rename(FOLDER + old, FOLDER + new)

    def unlink(self, path: str) -> None:
        os.unlink(FOLDER + path)

    def mkdir(self, path: str, mode: int) -> None:
        os.mkdir(FOLDER + path, mode)

    def readdir(self, path: str, _file: int) -> list[str]:
        return os.listdir(FOLDER + path)

    def rmdir(self, path: str) -> None:
        os.rmdir(FOLDER + path)


fuse.FUSE(BadDisk(), MOUNT, foreground=True, nothreads=True)
