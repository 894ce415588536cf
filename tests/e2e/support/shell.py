"""A shell that runs the scripts of the documents."""

import os
import shlex
import signal
import subprocess
import time


class Shell:
    """One bash process, so that variables and aliases last from one script to the next, as in a terminal."""

    def __init__(self, directory, scratch):
        self.directory = directory
        self.scratch = scratch
        self.process = subprocess.Popen(
            ["bash", "--norc"], cwd=directory, stdin=subprocess.PIPE, text=True, start_new_session=True
        )
        self.process.stdin.write("shopt -s expand_aliases; set -o pipefail\n")

    def run(self, script, timeout=300):
        """Runs a script, and returns its standard output. Fails if any command of the script fails."""
        source, output, errors, failures, done = (
            self.scratch / name for name in ("script", "output", "errors", "failures", "done")
        )
        done.unlink(missing_ok=True)
        failures.write_text("")
        # `set -e` would end the shell. The trap records each command at which it would have done so.
        record = f'echo "exit code $?: $BASH_COMMAND" >>{failures}'
        source.write_text(f"trap {shlex.quote(record)} ERR\n{script}\ntrap - ERR\n")
        self.process.stdin.write(f"source {source} </dev/null >{output} 2>{errors}; touch {done}\n")
        self.process.stdin.flush()
        deadline = time.monotonic() + timeout
        while not done.exists():
            if time.monotonic() > deadline:
                # The shell still runs the script, so no later script could be trusted.
                self.close()
                raise TimeoutError(f"{script}\n{errors.read_text()[-3000:]}")
            time.sleep(0.05)
        assert not failures.read_text(), f"{failures.read_text()}{errors.read_text()[-3000:]}"
        return output.read_text()

    def close(self):
        """Kills the shell and all that it has started."""
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
