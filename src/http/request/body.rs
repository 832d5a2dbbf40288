//! Reads request bodies: up to the maximum length, before a deadline, and within the memory for all
//! bodies.

use std::error::Error;
use std::iter::successors;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::header::CONTENT_ENCODING;
use axum::http::{HeaderMap, HeaderValue};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;

use crate::http::options::Options;
use crate::http::response::problem::{Code, Problem};
use crate::protocol::access::TokenRejection;

/// The request bodies in memory, and their limits.
#[derive(Debug)]
pub(in crate::http) struct BodyBudget {
    value_bytes_max: usize,
    batch_bytes_max: usize,
    timeout: Duration,
    reserved: Arc<AtomicUsize>,
    reserved_max: usize,
}

/// A body in memory. It counts towards the limit until it is dropped.
#[derive(Debug)]
pub(in crate::http) struct BufferedBody {
    pub(in crate::http) bytes: Bytes,
    _permit: BodyPermit,
}

/// A number of bytes that count towards the limit until this is dropped.
#[derive(Debug)]
pub(in crate::http) struct BodyPermit {
    reserved: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for BodyPermit {
    fn drop(&mut self) {
        self.reserved.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl BodyBudget {
    pub(in crate::http) fn new(options: &Options) -> Self {
        Self {
            value_bytes_max: options.value_bytes_max,
            batch_bytes_max: options.batch_bytes_max,
            timeout: options.body_timeout,
            reserved: Arc::default(),
            reserved_max: options
                .body_bytes_held_max
                .max(options.value_bytes_max)
                .max(options.batch_bytes_max),
        }
    }

    /// Reads a whole body that is a value, or has at most the length of one. If the announced
    /// length is too large, nothing is read.
    ///
    /// # Errors
    /// A problem of the kinds `value-too-large`, `body-timeout`, `overloaded` and `bad-request`.
    pub(in crate::http) async fn read(&self, body: Body) -> Result<BufferedBody, Problem> {
        self.read_within(self.value_bytes_max, |_| self.value_too_large(), body).await
    }

    /// Reads a whole body that is a batch.
    ///
    /// # Errors
    /// The same as [`Self::read`], but `body-too-large` instead of `value-too-large`.
    pub(in crate::http) async fn read_batch(&self, body: Body) -> Result<BufferedBody, Problem> {
        let too_large = |max| {
            Problem::new(Code::BodyTooLarge, format!("a batch can be at most {max} bytes long"))
        };
        self.read_within(self.batch_bytes_max, too_large, body).await
    }

    /// Counts this many bytes towards the limit. More than the limit are accepted if nothing else
    /// is in memory.
    ///
    /// # Errors
    /// A problem of the kind `overloaded`.
    pub(in crate::http) fn reserve(&self, bytes: usize) -> Result<BodyPermit, Problem> {
        self.take_permit(bytes.min(self.reserved_max))
    }

    /// Returns the next piece of a body without a maximum length, or `None` at its end. Each piece
    /// may take as long as a whole body elsewhere.
    ///
    /// # Errors
    /// A problem of the kinds `body-timeout` and `bad-request`.
    pub(in crate::http) async fn next(&self, body: &mut Body) -> Result<Option<Bytes>, Problem> {
        loop {
            let frame = tokio::time::timeout(self.timeout, body.frame()).await.map_err(|_| {
                let detail = format!("no data arrived for {} s", self.timeout.as_secs_f64());
                Problem::new(Code::BodyTimeout, detail)
            })?;
            let Some(frame) = frame.transpose().map_err(|error| broken(&error))? else {
                return Ok(None);
            };
            if let Ok(data) = frame.into_data() {
                return Ok(Some(data));
            }
        }
    }

    pub(in crate::http) fn value_bytes_max(&self) -> usize {
        self.value_bytes_max
    }

    /// # Errors
    /// If a new value is too long.
    pub(in crate::http) fn check_value(&self, value: &[u8]) -> Result<(), Problem> {
        if value.len() > self.value_bytes_max { Err(self.value_too_large()) } else { Ok(()) }
    }

    async fn read_within(
        &self,
        max: usize,
        too_large: impl Fn(usize) -> Problem,
        body: Body,
    ) -> Result<BufferedBody, Problem> {
        let announced = body.size_hint().exact();
        if announced.is_some_and(|length| length > max as u64) {
            return Err(too_large(max));
        }
        let permit = self.take_permit(announced.map_or(max, |length| length as usize))?;
        match tokio::time::timeout(self.timeout, collect(max, too_large, body)).await {
            Ok(collected) => Ok(BufferedBody { bytes: collected?, _permit: permit }),
            Err(_) => Err(Problem::new(
                Code::BodyTimeout,
                format!("the body was not complete after {} s", self.timeout.as_secs_f64()),
            )),
        }
    }

    fn take_permit(&self, bytes: usize) -> Result<BodyPermit, Problem> {
        let permit = BodyPermit { reserved: Arc::clone(&self.reserved), bytes };
        let before = self.reserved.fetch_add(bytes, Ordering::Relaxed);
        if bytes > 0 && before + bytes > self.reserved_max {
            return Err(Problem::new(
                Code::Overloaded,
                "other requests are using all the memory for request bodies; try again later",
            ));
        }
        Ok(permit)
    }

    fn value_too_large(&self) -> Problem {
        Problem::new(
            Code::ValueTooLarge,
            format!(
                "a value can be at most {} bytes long on this node (VALUE_BYTES_MAX)",
                self.value_bytes_max
            ),
        )
    }
}

/// Checks that a body is sent as it is. Several encodings may be listed, also on several lines.
///
/// # Errors
/// A problem of the kind `unsupported-encoding`.
pub(in crate::http) fn check_unencoded(headers: &HeaderMap) -> Result<(), Problem> {
    let lines = headers.get_all(CONTENT_ENCODING).iter().map(HeaderValue::as_bytes);
    let mut encodings = lines.flat_map(|line| line.split(|b| *b == b',')).map(<[u8]>::trim_ascii);
    if encodings.all(|encoding| encoding.is_empty() || encoding.eq_ignore_ascii_case(b"identity")) {
        return Ok(());
    }
    Err(Problem::new(Code::UnsupportedEncoding, Code::UnsupportedEncoding.about().help))
}

fn broken(error: &(dyn Error + 'static)) -> Problem {
    let mut causes = successors(Some(error), |&error| error.source());
    match causes.find_map(|cause| cause.downcast_ref::<TokenRejection>()) {
        Some(why) => Problem::invalid_token(format!("the access token {why} during the request")),
        None => Problem::new(Code::BadRequest, "the body ended early or is malformed"),
    }
}

async fn collect(
    max: usize,
    too_large: impl Fn(usize) -> Problem,
    mut body: Body,
) -> Result<Bytes, Problem> {
    let mut first = Bytes::new();
    let mut rest = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| broken(&error))?;
        let Ok(data) = frame.into_data() else { continue };
        if first.len() + rest.len() + data.len() > max {
            return Err(too_large(max));
        }
        // A body in one piece, as small ones are, is not copied.
        if first.is_empty() && rest.is_empty() {
            first = data;
            continue;
        }
        if rest.is_empty() {
            rest.reserve(
                body.size_hint().exact().map_or(0, |left| left as usize) + first.len() + data.len(),
            );
            rest.extend_from_slice(&std::mem::take(&mut first));
        }
        rest.extend_from_slice(&data);
    }
    Ok(if rest.is_empty() { first } else { rest.freeze() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::Error;
    use futures_util::{StreamExt, stream};

    fn bodies(max: usize) -> BodyBudget {
        let options = Options {
            value_bytes_max: max,
            batch_bytes_max: 2 * max,
            body_bytes_held_max: 2 * max,
            body_timeout: Duration::from_secs(30),
            ..Options::default()
        };
        BodyBudget::new(&options)
    }

    fn pieces(pieces: &[&'static str]) -> Body {
        let pieces: Vec<_> =
            pieces.iter().map(|p| Ok::<_, Error>(Bytes::from_static(p.as_bytes()))).collect();
        Body::from_stream(stream::iter(pieces))
    }

    #[tokio::test]
    async fn body_is_read_up_to_its_size_limit() {
        let bodies = bodies(6);
        assert_eq!(bodies.read(Body::empty()).await.unwrap().bytes, "");
        assert_eq!(bodies.read(Body::from("123456")).await.unwrap().bytes, "123456");
        assert_eq!(bodies.read(pieces(&["12", "", "34", "56"])).await.unwrap().bytes, "123456");
        assert_eq!(
            bodies.read(Body::from("1234567")).await.unwrap_err().code(),
            Code::ValueTooLarge
        );
        assert_eq!(
            bodies.read(pieces(&["12", "34567"])).await.unwrap_err().code(),
            Code::ValueTooLarge
        );
        let broken = stream::iter([Ok(Bytes::from_static(b"1")), Err(Error::new("gone"))]);
        assert_eq!(
            bodies.read(Body::from_stream(broken)).await.unwrap_err().code(),
            Code::BadRequest
        );
        assert_eq!(bodies.read_batch(Body::from("123456789012")).await.unwrap().bytes.len(), 12);
        assert_eq!(
            bodies.read_batch(Body::from("1234567890123")).await.unwrap_err().code(),
            Code::BodyTooLarge
        );
        assert_eq!(bodies.reserved.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn encoded_body_is_rejected_on_every_header_line() {
        let check = |lines: &[&'static str]| {
            let line = |line: &&'static str| (CONTENT_ENCODING, HeaderValue::from_static(line));
            check_unencoded(&lines.iter().map(line).collect()).map_err(|problem| problem.code())
        };
        for plain in [&[][..], &[""], &["Identity"], &["identity", "identity, identity"]] {
            assert_eq!(check(plain), Ok(()), "{plain:?}");
        }
        for encoded in [&["gzip"][..], &["identity, br"], &["identity", "zstd"]] {
            assert_eq!(check(encoded), Err(Code::UnsupportedEncoding), "{encoded:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn endless_body_times_out() {
        let endless =
            stream::iter([Ok::<_, Error>(Bytes::from_static(b"1"))]).chain(stream::pending());
        let started = tokio::time::Instant::now();
        assert_eq!(
            bodies(6).read(Body::from_stream(endless)).await.unwrap_err().code(),
            Code::BodyTimeout
        );
        assert_eq!(started.elapsed().as_secs(), 30);
    }

    #[tokio::test(start_paused = true)]
    async fn streamed_body_times_out_only_between_pieces() {
        let (bodies, started) = (bodies(6), tokio::time::Instant::now());
        let slow = stream::iter(0..10).then(async |_| {
            tokio::time::sleep(Duration::from_secs(29)).await;
            Ok::<_, Error>(Bytes::from_static(b"1234567"))
        });
        let mut body = Body::from_stream(slow.chain(stream::pending()));
        for _ in 0..10 {
            assert_eq!(bodies.next(&mut body).await.unwrap().unwrap(), "1234567");
        }
        assert_eq!(bodies.next(&mut body).await.unwrap_err().code(), Code::BodyTimeout);
        assert_eq!(started.elapsed().as_secs(), 320);
        let broken = stream::iter([Ok(Bytes::from_static(b"1")), Err(Error::new("gone"))]);
        let mut body = Body::from_stream(broken);
        assert!(bodies.next(&mut body).await.is_ok());
        assert_eq!(bodies.next(&mut body).await.unwrap_err().code(), Code::BadRequest);
        assert!(bodies.next(&mut Body::empty()).await.unwrap().is_none());
    }

    #[tokio::test]
    async fn bodies_share_a_memory_limit_until_dropped() {
        let bodies = bodies(6);
        let first = bodies.read(Body::from("123456")).await.unwrap();
        let second = bodies.read(Body::from("12345")).await.unwrap();
        assert_eq!(bodies.read(Body::from("12")).await.unwrap_err().code(), Code::Overloaded);
        assert!(bodies.read(Body::empty()).await.is_ok());
        drop((first, second));
        assert!(bodies.read(Body::from("123456")).await.is_ok());
    }
}
