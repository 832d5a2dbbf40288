//! Runs a command in an 80x24 pseudoterminal.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};

use rustix::fs::{Mode, OFlags};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};

use crate::support::machine::{REQUEST_TIMEOUT, reserve_capacity};
use crate::support::transcript;
use crate::support::waiting::WAIT_TIMEOUT;

const COLUMNS: u16 = 80;
const ROWS: u16 = 24;

pub(super) struct Terminal {
    child: Child,
    keyboard: File,
    output: Receiver<Vec<u8>>,
    printed: Vec<u8>,
    /// How many bytes of the output the test has consumed.
    read: usize,
}

impl Terminal {
    /// Runs a shell command, with `home` as both its working and its temporary directory.
    #[expect(clippy::disallowed_methods, reason = "a read of the terminal has no timeout")]
    pub(super) fn start(home: &Path, line: &str) -> Self {
        reserve_capacity();

        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        fcntl_setfd(&master, FdFlags::CLOEXEC).unwrap();
        grantpt(&master).and_then(|()| unlockpt(&master)).unwrap();

        let name = ptsname(&master, Vec::new()).unwrap();
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let open = || rustix::fs::open(OsStr::from_bytes(name.as_bytes()), flags, Mode::empty());
        // On macOS, a terminal has a size only while this end is open.
        let input = open().unwrap();
        let size = Winsize { ws_row: ROWS, ws_col: COLUMNS, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&input, size).unwrap();

        let binary_dir = Path::new(env!("CARGO_BIN_EXE_a3")).parent().unwrap().display();
        let mut command = Command::new("/bin/sh");
        command.args(["-c", &format!("exec {line}")]).current_dir(home).env_clear();
        command.env("PATH", format!("{binary_dir}:/usr/bin:/bin")).env("TMPDIR", home);
        command.env("NO_COLOR", "1").env("REQUEST_TIMEOUT", REQUEST_TIMEOUT);
        command.stdin(input).stdout(open().unwrap()).stderr(open().unwrap());
        let child = command.spawn().unwrap();

        let keyboard = File::from(master);
        let mut screen = keyboard.try_clone().unwrap();
        let (sender, output) = channel();
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = screen.read(&mut bytes) {
                let _ = sender.send(bytes[..count].to_vec());
            }
        });

        Self { child, keyboard, output, printed: Vec::new(), read: 0 }
    }

    /// Runs a command and returns its output. It must succeed and fit the terminal's width.
    pub(super) fn run(home: &Path, line: &str) -> String {
        let (code, text) = Self::start(home, line).finish();
        assert_eq!(code, 0, "{line}:\n{text}");
        text
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.printed).replace('\r', "")
    }

    /// Returns false at the end of the output.
    fn receive(&mut self) -> bool {
        let received = self.output.recv_timeout(WAIT_TIMEOUT);
        assert_ne!(received, Err(RecvTimeoutError::Timeout), "it hangs:\n{}", self.text());
        received.map(|bytes| self.printed.extend(bytes)).is_ok()
    }

    /// Waits for `wanted`, and returns the unread output up to and including it.
    pub(super) fn until(&mut self, wanted: &str) -> String {
        loop {
            let text = self.text();
            if let Some(at) = text[self.read..].find(wanted) {
                let start = self.read;
                self.read += at + wanted.len();
                return text[start..self.read].to_owned();
            }
            assert!(self.receive(), "no {wanted:?} in:\n{text}");
        }
    }

    /// Waits for a prompt and answers it. Returns the rows that were on the screen.
    pub(super) fn answer(&mut self, prompt: &str, line: &str) -> String {
        self.until(prompt);
        let text = self.text();
        let rows: Vec<&str> = text.lines().collect();
        writeln!(self.keyboard, "{line}").unwrap();
        rows[rows.len().saturating_sub(ROWS.into())..].join("\n")
    }

    pub(super) fn press(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).unwrap();
    }

    /// Whether the terminal echoes and collects lines, as a shell expects to find it.
    pub(super) fn is_in_normal_mode(&self) -> bool {
        let modes = tcgetattr(&self.keyboard).unwrap().local_modes;
        modes.contains(LocalModes::ECHO | LocalModes::ICANON)
    }

    pub(super) fn press_ctrl_c(&self) {
        kill_process(Pid::from_child(&self.child), Signal::INT).unwrap();
    }

    /// Returns the exit code and all output.
    pub(super) fn exit(&mut self) -> (i32, String) {
        while self.receive() {}
        (self.child.wait().unwrap().code().unwrap(), self.text())
    }

    /// Like [`Self::exit`], but also asserts that no line is wider than the terminal.
    pub(super) fn finish(&mut self) -> (i32, String) {
        let (code, text) = self.exit();

        // Each progress update begins by erasing the previous one.
        for line in text.lines().flat_map(|line| line.split("\x1b[2K")) {
            // Paths are never wrapped, and temporary paths are long on macOS.
            let is_path = line.trim_start().starts_with('/') && !line.trim().contains(' ');
            assert!(
                is_path || line.chars().count() <= COLUMNS.into(),
                "too long: {line}\n\n{text}"
            );
        }
        (code, text)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- terminal\n{}", self.text());
        } else {
            transcript::record("terminal", &self.printed);
        }

        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
