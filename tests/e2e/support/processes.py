"""Running commands, and keeping track of background processes."""

import os
import re
import signal
import subprocess
from pathlib import Path

from support.wait import TIMEOUT


def run(*command, status=0, check=True, fails=False, timeout=600, **options):
    """Runs a command, and returns its standard output. `options` are those of `subprocess.run`.

    The command must exit with `status`. With `fails`, it must fail, and its standard error is returned. With
    `check=False`, any status is accepted.
    """
    result = subprocess.run([*map(str, command)], capture_output=True, text=True, timeout=timeout, **options)
    is_expected = result.returncode != 0 if fails and not status else result.returncode == status
    assert is_expected or not check, f"{command} exited with {result.returncode}: {result.stdout}{result.stderr}"
    return result.stderr if fails else result.stdout


class Process(subprocess.Popen):
    """A background process whose output is appended to the file `log`. `env` adds to this process's environment."""

    def __init__(self, command, log, env=None, **options):
        self.log = Path(log)
        with self.log.open("ab") as file:
            self._log_start = file.tell()
            options = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file} | options
            super().__init__([*map(str, command)], env=os.environ | (env or {}), **options)

    def output(self):
        """Returns the log since this process started."""
        return self.log.read_bytes()[self._log_start :].decode(errors="replace")

    def stop(self, signal_number=signal.SIGTERM):
        """Sends a signal unless the process has exited, waits for the exit, and returns the status."""
        self.send_signal(signal_number)
        return self.wait(TIMEOUT)

    def kill(self):
        """Sends SIGKILL, and waits for the exit."""
        self.stop(signal.SIGKILL)

    def memory(self, field="RssAnon"):
        """Returns a field of /proc/PID/status in bytes. The default excludes the program and other mapped files."""
        return int(re.search(rf"{field}:\s+(\d+)", Path(f"/proc/{self.pid}/status").read_text())[1]) * 1024

    def cpu_seconds(self):
        """Returns the user and system time so far."""
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class Processes:
    """Background processes with their logs in `directory`. Leaving the `with` block kills them."""

    def __init__(self, directory):
        self.directory = Path(directory)
        self._started = []

    def start(self, name, *command, **options):
        """Starts a `Process` that logs to NAME.log."""
        self._started.append(Process(command, self.directory / f"{name}.log", **options))
        return self._started[-1]

    def log_tails(self):
        """Returns the last lines of each log, for the report of a failure."""
        logs = sorted({process.log for process in self._started if process.log.exists()})
        tails = ((log, log.read_text(errors="replace").splitlines()[-15:]) for log in logs)
        return "\n".join(f"{log.name}: {line[:300]}" for log, lines in tails for line in lines)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in reversed(self._started):
            process.kill()
