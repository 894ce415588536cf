//! Takes over the terminal, restores it, and suspends the process on request.
//!
//! Invariant: the terminal is restored however the process ends, except by `kill -9`. When the program ends normally or
//! with an error, [`Screen`] is dropped, which restores the terminal. After a panic in any thread, ratatui's panic hook
//! restores the terminal. Signals are handled as events, like keys. Ctrl-Z arrives as a key. The signal of `kill -TSTP`
//! is blocked, and a separate thread reads it. In both cases the program restores the terminal and then suspends
//! itself. If there is no shell that could resume the process, the kernel does not suspend it.

use std::io::{self, stdout};
use std::sync::Arc;
use std::thread;

use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::Pid;
use ratatui::backend::CrosstermBackend;
use ratatui::crossterm::cursor::Show;
use ratatui::crossterm::execute;
use ratatui::crossterm::terminal::{
    Clear, ClearType, EnterAlternateScreen, disable_raw_mode, enable_raw_mode,
};
use ratatui::{DefaultTerminal, Frame, Terminal};
use tokio::sync::Notify;

/// A handle to the terminal. Dropping the handle restores the terminal to its original state.
pub struct Screen {
    terminal: Option<DefaultTerminal>,
}

impl Screen {
    /// Takes over the terminal.
    pub fn enter() -> io::Result<Self> {
        let terminal = ratatui::try_init().inspect_err(|_| restore_terminal())?;
        Ok(Self {
            terminal: Some(terminal),
        })
    }

    /// Draws a frame. Only the differences from the previous frame are written.
    pub fn draw(&mut self, render: impl FnOnce(&mut Frame<'_>)) -> io::Result<()> {
        match &mut self.terminal {
            Some(terminal) => terminal.draw(render).map(drop),
            None => Ok(()),
        }
    }

    /// Restores the terminal for the shell, stops the process until it is continued, and takes over the terminal again.
    pub fn suspend(&mut self, suspend_signal: &SuspendSignal) -> io::Result<()> {
        restore_terminal();
        suspend_signal.stop()?;
        self.reenter()
    }

    /// Takes over the terminal as if for the first time, because another program may have written to it.
    pub fn reenter(&mut self) -> io::Result<()> {
        // Raw mode must be set again, because the shell may have changed the terminal's modes. It is turned off
        // first, because `enable_raw_mode` does nothing while crossterm believes that raw mode is on.
        disable_raw_mode()?;
        enable_raw_mode()?;
        execute!(stdout(), EnterAlternateScreen, Clear(ClearType::All))?;
        // Creating a new `Terminal` forces a full redraw, because a new `Terminal` assumes an empty screen.
        // `Terminal::clear` cannot be used: it asks the terminal for the cursor's position, and the thread that reads
        // keys would consume the reply.
        let terminal = Terminal::new(CrosstermBackend::new(stdout()))?;
        self.terminal = Some(terminal);
        Ok(())
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // After a panic, only the cursor must be shown again. The panic hook has already restored the terminal,
        // and the panic's message is on the screen.
        if thread::panicking() {
            show_cursor();
        } else {
            restore_terminal();
        }
        // The `Terminal` is leaked on purpose. Its destructor prints an error if the cursor cannot be shown, and
        // printing panics if standard error is closed.
        std::mem::forget(self.terminal.take());
    }
}

/// Restores the terminal to its normal mode. Errors are ignored, because the terminal may be closed already.
fn restore_terminal() {
    let _ = ratatui::try_restore();
    show_cursor();
}

fn show_cursor() {
    let _ = execute!(stdout(), Show);
}

/// Receives SIGTSTP. The signal is blocked, and a
/// separate thread reads it.
pub struct SuspendSignal {
    signals: SigSet,
    received: Arc<Notify>,
}

/// Blocks SIGTSTP in the calling thread. Only threads that are started later inherit the signal mask, so this function
/// must be called before any other thread is started.
pub fn block_sigtstp() -> io::Result<()> {
    SigSet::from(Signal::SIGTSTP)
        .thread_block()
        .map_err(io::Error::from)
}

impl SuspendSignal {
    /// Starts a thread that waits for SIGTSTP, which `block_sigtstp` has blocked. The thread ends with the process.
    pub fn new() -> io::Result<Self> {
        let signals = SigSet::from(Signal::SIGTSTP);
        let signal_fd = SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC)?;
        let received = Arc::new(Notify::new());
        let notifier = Arc::clone(&received);
        thread::Builder::new()
            .name("stops".to_owned())
            .spawn(move || {
                while signal_fd.read_signal().is_ok() {
                    notifier.notify_one();
                }
            })?;
        Ok(Self { signals, received })
    }

    /// Waits for SIGTSTP.
    pub async fn recv(&self) {
        self.received.notified().await;
    }

    /// Suspends the whole process group with SIGTSTP, and returns when the group is resumed. If there is no
    /// shell that could resume the group, the kernel discards the signal, and the call does nothing.
    fn stop(&self) -> io::Result<()> {
        self.signals.thread_unblock()?;
        let stopped = kill(Pid::from_raw(0), Signal::SIGTSTP);
        self.signals.thread_block()?;
        Ok(stopped?)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// The test runs itself in a process with its own terminal, where it draws and then panics.
    #[test]
    #[allow(clippy::disallowed_methods, reason = "a test reads its own settings")]
    fn a_panic_restores_the_terminal_before_printing() {
        const IS_CHILD: &str = "TEST_IS_CHILD";

        if std::env::var_os(IS_CHILD).is_some() {
            let mut screen = Screen::enter().expect("a terminal");
            screen
                .draw(|frame| frame.render_widget("drawn", frame.area()))
                .expect("drawn");
            panic!("on purpose");
        }

        let program = std::env::current_exe().expect("this test");
        let output = Command::new("script")
            .args(["-q", "-c"])
            .arg(format!(
                "stty rows 30 cols 100; stty -g; '{}' a_panic_restores_the_terminal --nocapture; stty -g",
                program.display()
            ))
            .arg("/dev/null")
            .env("SHELL", "/bin/sh")
            .env(IS_CHILD, "1")
            .output()
            .expect("script is part of util-linux");
        let text = String::from_utf8_lossy(&output.stdout);
        let position = |part: &str| {
            text.find(part)
                .unwrap_or_else(|| panic!("no {part:?} in {text:?}"))
        };
        assert!(
            position("\x1b[?1049h") < position("drawn")
                && position("drawn") < position("\x1b[?1049l"),
            "{text}"
        );
        assert!(position("\x1b[?1049l") < position("on purpose"), "{text}");
        assert!(
            position("\x1b[?1049l") < text.rfind("\x1b[?25h").expect("shown"),
            "{text}"
        );
        assert_eq!(text.matches("\x1b[?1049l").count(), 1, "{text}");

        let modes: Vec<&str> = text
            .lines()
            .filter(|line| line.matches(':').count() > 20)
            .collect();
        assert!(modes.len() == 2 && modes[0] == modes[1], "{modes:?}");
    }
}
