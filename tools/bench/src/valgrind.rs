//! Runs a process under valgrind and reads the counts that valgrind prints at the end.
//!
//! Most VMs have no hardware counters for instructions. valgrind needs none, because it simulates a
//! CPU that runs the program. The program is then about fifty times slower, but the counts are exact. The
//! kernel's work for the program is not counted.

use std::fs;
use std::path::Path;
use std::process::{Command, ExitStatus};

use anyhow::{Context, Result, ensure};

use crate::programs::find_in_path;

/// What valgrind counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValgrindTool {
    /// Instructions, counted by callgrind.
    Instructions,
    /// Heap allocations, including reallocations, counted by memcheck.
    Allocations,
}

impl ValgrindTool {
    /// Returns a command that runs `command` under valgrind. valgrind writes its messages to `log`. callgrind writes
    /// its profile to the same directory.
    ///
    /// # Errors
    /// When valgrind is not on this host.
    pub fn wrap(self, command: &Command, log: &Path) -> Result<Command> {
        let valgrind = find_in_path("valgrind").context("valgrind is not installed")?;
        let mut wrapped = Command::new(valgrind);
        match self {
            Self::Instructions => {
                let profile = log.with_extension("callgrind");
                wrapped.arg("--tool=callgrind");
                wrapped.arg(format!("--callgrind-out-file={}", profile.display()));
            }
            // memcheck is used only to count allocations. Its checks are disabled, because they take most of its time.
            Self::Allocations => {
                wrapped.args([
                    "--tool=memcheck",
                    "--undef-value-errors=no",
                    "--leak-check=no",
                ]);
            }
        }

        wrapped.arg(format!("--log-file={}", log.display()));
        wrapped.arg(command.get_program()).args(command.get_args());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => wrapped.env(name, value),
                None => wrapped.env_remove(name),
            };
        }
        Ok(wrapped)
    }

    /// Returns the number of instructions or allocations that valgrind counted for a process that has ended.
    ///
    /// # Errors
    /// When the log contains no count.
    pub fn total(self, log: &Path) -> Result<u64> {
        let text = fs::read_to_string(log).with_context(|| format!("reading {}", log.display()))?;
        let total = self.parse_total(&text);
        total.with_context(|| format!("valgrind reported no count; its output:\n{text}"))
    }

    fn parse_total(self, text: &str) -> Option<u64> {
        let label = match self {
            Self::Instructions => "Collected : ",
            Self::Allocations => "total heap usage: ",
        };
        let rest = text
            .lines()
            .find_map(|line| Some(line.split_once(label)?.1))?;
        rest.split(' ').next()?.replace(',', "").parse().ok()
    }
}

/// Checks that a process ended successfully.
pub fn ensure_success(what: &str, status: ExitStatus, log: &Path) -> Result<()> {
    let log_text = || fs::read_to_string(log).unwrap_or_default();
    ensure!(
        status.success(),
        "{what} ended with {status}; valgrind's log:\n{}",
        log_text()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::ValgrindTool;

    #[test]
    fn valgrind_output_is_parsed() {
        let instructions = "==7== Events    : Ir\n==7== Collected : 123456789\n";
        assert_eq!(
            ValgrindTool::Instructions.parse_total(instructions),
            Some(123_456_789)
        );
        let heap = "==7==   total heap usage: 1,027 allocs, 1,020 frees, 9,876 bytes allocated\n";
        assert_eq!(ValgrindTool::Allocations.parse_total(heap), Some(1_027));
        assert_eq!(ValgrindTool::Allocations.parse_total(instructions), None);
    }
}
