//! A fake node that records the requests it receives.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, channel};

/// A canned response: the request line to match, the status and the body. If several match a
/// request, they are sent in order, and the last one repeats.
pub(crate) type Stub = (&'static str, u16, &'static str);

/// The response body for a request that matches no stub.
pub(crate) const NO_CHANGE: &str =
    r#"{"title":"No topology change is in progress","code":"no-such-change"}"#;

pub(crate) struct Request {
    head: String,
    pub(crate) body: Vec<u8>,
}

impl Request {
    fn read(stream: &TcpStream) -> io::Result<Self> {
        let mut reader = BufReader::new(stream);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head)? > 0 {}

        let mut request = Self { head, body: Vec::new() };
        if request.header("transfer-encoding").is_some() {
            request.body = read_chunks(&mut reader)?;
            return Ok(request);
        }

        request.body = vec![0; request.header("content-length").map_or(0, |n| n.parse().unwrap())];
        reader.read_exact(&mut request.body)?;
        Ok(request)
    }

    /// Returns the method and the path.
    pub(crate) fn line(&self) -> &str {
        self.head.split(" HTTP").next().unwrap_or_default()
    }

    pub(crate) fn header(&self, wanted: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        headers.find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| value.trim())
    }
}

/// Reads a body in the chunked transfer encoding.
pub(crate) fn read_chunks(reader: &mut BufReader<&TcpStream>) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let mut size = String::new();
        reader.read_line(&mut size)?;
        let size = usize::from_str_radix(size.trim(), 16).map_err(io::Error::other)?;

        let mut chunk = vec![0; size + 2];
        reader.read_exact(&mut chunk)?;
        body.extend_from_slice(&chunk[..size]);
        if size == 0 {
            return Ok(body);
        }
    }
}

/// Returns a response with `headers`, followed by those that identify a node.
pub(crate) fn response(status: u16, headers: &str, body: &[u8]) -> Vec<u8> {
    let mark =
        if status < 400 { "A3-Version: v0" } else { "Content-Type: application/problem+json" };
    raw_response(status, &format!("{headers}X-Request-Id: id\r\n{mark}\r\n"), body)
}

/// Returns a response that closes its connection. Each line of `headers` ends with CRLF.
pub(crate) fn raw_response(status: u16, headers: &str, body: &[u8]) -> Vec<u8> {
    let framing = format!("Content-Length: {}\r\nConnection: close\r\n", body.len());
    [format!("HTTP/1.1 {status} X\r\n{headers}{framing}\r\n").as_bytes(), body].concat()
}

pub(crate) struct FakeNode {
    pub(crate) address: String,
    requests: Receiver<String>,
}

impl FakeNode {
    /// Starts a server that sends canned responses.
    pub(crate) fn start(stubs: &[Stub]) -> Self {
        let mut stubs = stubs.to_vec();
        Self::responding(move |request| {
            let mut matching = (0..stubs.len()).filter(|at| stubs[*at].0 == request.line());
            let (_, status, body) = match (matching.next(), matching.next()) {
                (Some(at), Some(_)) => stubs.remove(at),
                (Some(at), None) => stubs[at],
                (None, _) => ("", 404, NO_CHANGE),
            };
            response(status, "", body.as_bytes())
        })
    }

    #[expect(clippy::disallowed_methods, reason = "a server for this test alone, outside any node")]
    pub(crate) fn responding(
        mut respond: impl FnMut(&Request) -> Vec<u8> + Send + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();

        let (recorder, requests) = channel();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().map(Result::unwrap) {
                // Keep serving if a client disconnects in the middle of a request.
                let Ok(request) = Request::read(&stream) else { continue };
                let text = format!("{} {}", request.line(), String::from_utf8_lossy(&request.body));
                let _ = recorder.send(text.trim_end().to_owned());
                let _ = stream.write_all(&respond(&request));
            }
        });

        Self { address, requests }
    }

    pub(crate) fn run(&self, arguments: &[&str]) -> (i32, String, String) {
        super::run(&[arguments, &["--host", &self.address]].concat())
    }

    /// Returns the requests since the last call: method, path and body.
    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.try_iter().collect()
    }
}
