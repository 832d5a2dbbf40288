//! Reads request bodies, enforcing a maximum size, a minimum upload rate and a shared memory
//! budget.
//!
//! A body counts against the budget as its bytes arrive, regardless of its Content-Length. Small
//! bodies are exempt, because the limit on concurrent requests already bounds them. When the budget
//! runs out, large bodies wait, but one at a time may exceed it (the *overdraft*). Otherwise,
//! partially read bodies could deadlock, each waiting for memory that the others hold.
//!
//! A value outlives its request until the slowest replica has it. The next overdraft waits briefly
//! for that, so that back-to-back uploads do not keep two huge values in memory.

use std::error::Error;
use std::iter::successors;
use std::sync::{Arc, Weak};
use std::time::Duration;

use a3_protocol::access::TokenRejection;
use a3_types::limits::{HUGE_VALUE_BYTES_MIN, SMALL_VALUE_BYTES_MAX};
use a3_types::{Key, PrefixRules};
use axum::body::{Body, HttpBody};
use axum::http::header::CONTENT_ENCODING;
use axum::http::{HeaderMap, HeaderValue};
use bytes::Bytes;
use http_body_util::BodyExt;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep, timeout_at};

use crate::http::options::{Options, TFSTATE_BYTES_MAX};
use crate::http::problem::{Code, Problem};
use crate::http::request::digest::check_digests;
use crate::http::request::shares::{Requester, Share, SharedLimit};

/// The minimum upload rate. Every time this many bytes arrive, the deadline is extended by 1 s.
const UPLOAD_BYTES_PER_SECOND_MIN: u32 = 16 * 1024;

/// How long an overdraft waits for the previous one's value to be dropped. A replica that hangs
/// must not stop all large uploads.
const PREVIOUS_VALUE_WAIT_MAX: Duration = Duration::from_secs(1);
const PREVIOUS_VALUE_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// The size, time and memory limits for request bodies.
#[derive(Debug)]
pub(in crate::http) struct BodyBudget {
    value_bytes_max: usize,
    value_limits: PrefixRules<usize>,
    largest_value_bytes: usize,
    batch_bytes_max: usize,
    affordable_line_bytes: usize,
    table_keys_max: usize,
    timeout: Duration,
    memory_limit: Arc<SharedLimit>,
    /// A lock that lets one request body at a time exceed the memory limit, so that partially read
    /// bodies cannot deadlock while waiting for memory. It tracks the last such body.
    over_limit_lock: Arc<Mutex<Weak<()>>>,
}

/// A buffered request body. It counts against the memory budget until it is dropped.
#[derive(Debug, Default)]
pub(in crate::http) struct BufferedBody {
    pub(in crate::http) bytes: Bytes,
    memory: BodyMemory,
}

/// The memory that one body has reserved as it grew. It is released on drop.
#[derive(Debug, Default)]
pub(in crate::http) struct BodyMemory {
    shares: Vec<Share>,
    over_limit_guard: Option<OwnedMutexGuard<Weak<()>>>,
}

/// The bytes of a body that exceeded the budget.
struct OverdrawnBytes {
    bytes: Vec<u8>,
    _alive: Arc<()>,
}

impl AsRef<[u8]> for OverdrawnBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl BodyMemory {
    /// Shares a finished body. If it is huge and used the overdraft, the next overdraft can tell
    /// when it is dropped.
    fn track(&mut self, bytes: Vec<u8>) -> Bytes {
        match &mut self.over_limit_guard {
            Some(previous_value) if bytes.len() >= HUGE_VALUE_BYTES_MIN => {
                let alive = Arc::new(());
                **previous_value = Arc::downgrade(&alive);
                Bytes::from_owner(OverdrawnBytes { bytes, _alive: alive })
            }
            _ => bytes.into(),
        }
    }
}

impl BodyBudget {
    pub(in crate::http) fn new(options: &Options) -> Self {
        Self {
            value_bytes_max: options.value_bytes_max,
            value_limits: options.value_limits.clone(),
            largest_value_bytes: options.largest_value_bytes(),
            batch_bytes_max: options.batch_bytes_max,
            // Reads get a quarter of the node's memory. A line and its decoded value may take three.
            affordable_line_bytes: options.memory.read_bytes / 2 * 3,
            table_keys_max: options.memory.table_keys,
            timeout: options.body_timeout,
            memory_limit: SharedLimit::for_bytes(options.memory.body_bytes),
            over_limit_lock: Arc::default(),
        }
    }

    /// Reads a body that is expected to be small. The default size limit for values applies.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::read_value`].
    pub(in crate::http) async fn read(&self, body: Body) -> Result<BufferedBody, Problem> {
        let too_large = |max| value_too_large(max, NODE_LIMIT_LABEL);
        self.read_up_to(&Requester::default(), self.value_bytes_max, too_large, body).await
    }

    /// Reads a value for `key`. Fails without reading the body if Content-Length exceeds the limit.
    ///
    /// # Errors
    /// Fails with `value-too-large`, `body-timeout`, `overloaded` or `bad-request`, or
    /// `wrong-digest` if a digest in the trailers does not match.
    pub(in crate::http) async fn read_value(
        &self,
        client: &Requester,
        key: &Key,
        body: Body,
    ) -> Result<BufferedBody, Problem> {
        self.read_up_to(client, self.limit_for(key), |_| self.too_large_problem(key), body).await
    }

    /// Like [`Self::read_value`], but with the larger default limit for Terraform state.
    pub(in crate::http) async fn read_tfstate(
        &self,
        client: &Requester,
        key: &Key,
        body: Body,
    ) -> Result<BufferedBody, Problem> {
        let max =
            self.value_limits.lookup(key).unwrap_or(self.value_bytes_max.max(TFSTATE_BYTES_MAX));
        self.read_up_to(client, max, |max| value_too_large(max, PREFIX_LIMIT_LABEL), body).await
    }

    /// Reads the body of a batch request.
    ///
    /// # Errors
    /// Fails like [`Self::read_value`], but with `body-too-large` instead of `value-too-large`.
    pub(in crate::http) async fn read_batch(
        &self,
        client: &Requester,
        body: Body,
    ) -> Result<BufferedBody, Problem> {
        let too_large = |max| {
            Problem::new(Code::BodyTooLarge, format!("a batch can be at most {max} bytes long"))
        };
        self.read_up_to(client, self.batch_bytes_max, too_large, body).await
    }

    /// Reserves memory from the budget without waiting.
    ///
    /// # Errors
    /// Fails with `overloaded` if the memory budget is exhausted.
    pub(in crate::http) fn reserve(
        &self,
        client: &Requester,
        bytes: usize,
    ) -> Result<Share, Problem> {
        self.memory_limit.try_take(client, bytes).ok_or_else(no_memory_problem)
    }

    /// Returns the next chunk of a streamed body, or `None` at its end. There is no size limit. The
    /// body timeout runs from `due_at`.
    ///
    /// # Errors
    /// Fails with `body-timeout` if the client is too slow, or `bad-request` if the body is
    /// malformed.
    pub(in crate::http) async fn next_streamed_chunk(
        &self,
        body: &mut Body,
        due_at: Instant,
    ) -> Result<Option<Bytes>, Problem> {
        self.next_chunk(body, due_at + self.timeout, &mut None).await
    }

    async fn next_chunk(
        &self,
        body: &mut Body,
        deadline: Instant,
        trailers: &mut Option<HeaderMap>,
    ) -> Result<Option<Bytes>, Problem> {
        loop {
            let frame = timeout_at(deadline, body.frame()).await.map_err(|_| {
                let seconds = self.timeout.as_secs_f64();
                let detail = format!("no data arrived for {seconds} s, or the upload was too slow");
                Problem::new(Code::BodyTimeout, detail)
            })?;
            let Some(frame) = frame.transpose().map_err(|error| body_error(&error))? else {
                return Ok(None);
            };

            match frame.into_data() {
                Ok(data) => return Ok(Some(data)),
                Err(frame) => *trailers = frame.into_trailers().ok(),
            }
        }
    }

    /// Returns the highest value size limit across all prefixes.
    pub(in crate::http) fn largest_value_bytes(&self) -> usize {
        self.largest_value_bytes
    }

    /// Returns the length of the longest line of an import that fits into the node's memory.
    pub(in crate::http) fn affordable_line_bytes(&self) -> usize {
        self.affordable_line_bytes
    }

    /// Returns how many keys the import of a table may remember to detect duplicates.
    pub(in crate::http) fn table_keys_max(&self) -> usize {
        self.table_keys_max
    }

    pub(in crate::http) fn limit_for(&self, key: &Key) -> usize {
        self.value_limits.lookup(key).unwrap_or(self.value_bytes_max)
    }

    /// Fails with `value-too-large` if `value` exceeds the size limit for `key`.
    pub(in crate::http) fn check_value(&self, key: &Key, value: &[u8]) -> Result<(), Problem> {
        if value.len() > self.limit_for(key) { Err(self.too_large_problem(key)) } else { Ok(()) }
    }

    async fn read_up_to(
        &self,
        client: &Requester,
        max: usize,
        too_large: impl Fn(usize) -> Problem,
        mut body: Body,
    ) -> Result<BufferedBody, Problem> {
        let expected_bytes = body.size_hint().exact().unwrap_or(max as u64);
        if expected_bytes > max as u64 {
            return Err(too_large(max));
        }

        let mut buffered = BufferedBody::default();
        let mut buffer = Vec::new();
        let mut trailers = None;
        let mut allowed_bytes = SMALL_VALUE_BYTES_MAX;
        let mut deadline = Instant::now() + self.timeout;
        while let Some(chunk) = self.next_chunk(&mut body, deadline, &mut trailers).await? {
            let length = buffer.len() + chunk.len();
            if length > max {
                return Err(too_large(max));
            }

            // Reserve more memory than is needed now, to avoid a reservation for every tiny chunk.
            // The deadline is extended by the time spent waiting for memory.
            if length > allowed_bytes {
                let extra_bytes = length + SMALL_VALUE_BYTES_MAX - allowed_bytes;
                let started_at = Instant::now();
                let is_bulk = self.memory_limit.is_bulk(length + body.size_hint().lower() as usize);
                let client = if is_bulk { &client.as_bulk() } else { client };
                Box::pin(self.grow_reservation(&mut buffered.memory, client, extra_bytes)).await?;
                allowed_bytes += extra_bytes;
                deadline += started_at.elapsed();
            }

            // Small bodies usually arrive in a single chunk, which does not need to be copied.
            if buffer.is_empty() && body.is_end_stream() {
                return Ok(BufferedBody { bytes: chunk, ..buffered });
            }
            append_chunk(&mut buffer, &chunk, expected_bytes as usize);

            deadline = (deadline + upload_time_max(chunk.len())).min(Instant::now() + self.timeout);
        }

        if let Some(trailers) = trailers {
            Box::pin(check_digests(&trailers, &buffer)).await?;
        }
        buffered.bytes = buffered.memory.track(buffer);
        Ok(buffered)
    }

    /// Reserves more memory for a body. Waits until the memory is available or this body acquires
    /// `over_limit_lock`, which allows one body at a time to exceed the limit.
    ///
    /// # Errors
    /// Fails with `overloaded` if other requests keep the memory for longer than the body timeout.
    pub(in crate::http) async fn grow_reservation(
        &self,
        memory: &mut BodyMemory,
        client: &Requester,
        bytes: usize,
    ) -> Result<(), Problem> {
        if memory.over_limit_guard.is_none() {
            let overdraft = self.acquire_overdraft();
            tokio::select! {
                biased;
                share = self.memory_limit.reserve(client, bytes, Instant::now() + self.timeout) => {
                    memory.shares.push(share.ok_or_else(no_memory_problem)?);
                    return Ok(());
                }
                overdraft = overdraft => memory.over_limit_guard = Some(overdraft),
            }
        }

        memory.shares.push(self.memory_limit.force_take(&client.as_bulk(), bytes));
        Ok(())
    }

    async fn acquire_overdraft(&self) -> OwnedMutexGuard<Weak<()>> {
        // The waits add up for the bodies that are queued, and must not make them time out.
        let latest = Instant::now() + self.timeout / 2;
        let mut previous_value = Arc::clone(&self.over_limit_lock).lock_owned().await;

        let deadline = latest.min(Instant::now() + PREVIOUS_VALUE_WAIT_MAX);
        while previous_value.strong_count() > 0 && Instant::now() < deadline {
            sleep(PREVIOUS_VALUE_CHECK_INTERVAL).await;
        }

        *previous_value = Weak::new();
        previous_value
    }

    fn too_large_problem(&self, key: &Key) -> Problem {
        let setting =
            self.value_limits.lookup(key).map_or(NODE_LIMIT_LABEL, |_| PREFIX_LIMIT_LABEL);
        value_too_large(self.limit_for(key), setting)
    }
}

/// Returns how long `bytes` take at the minimum upload rate.
pub(in crate::http) fn upload_time_max(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64) / UPLOAD_BYTES_PER_SECOND_MIN
}

/// Appends a chunk to a body that is expected to be at most `expected_bytes` long.
fn append_chunk(buffer: &mut Vec<u8>, chunk: &[u8], expected_bytes: usize) {
    let length = buffer.len() + chunk.len();
    if length > buffer.capacity() {
        // Allocate a huge body's full capacity right away, because growing the buffer again would
        // copy the data. The OS commits physical pages only when they are first written.
        let capacity = if length >= HUGE_VALUE_BYTES_MIN { expected_bytes } else { 8 * length };
        buffer.reserve_exact(capacity.min(expected_bytes).max(length) - buffer.len());
    }
    buffer.extend_from_slice(chunk);
}

const NODE_LIMIT_LABEL: &str = "on this node (VALUE_BYTES_MAX)";
const PREFIX_LIMIT_LABEL: &str = "for this key (PREFIX_BYTES_MAX)";

fn value_too_large(max: usize, setting: &str) -> Problem {
    Problem::new(Code::ValueTooLarge, format!("a value can be at most {max} bytes long {setting}"))
}

/// Rejects any Content-Encoding other than `identity`. The header may be a list, and may be
/// repeated.
///
/// # Errors
/// Fails with `unsupported-encoding` if the body has a content encoding.
pub(in crate::http) fn reject_content_encoding(headers: &HeaderMap) -> Result<(), Problem> {
    let lines = headers.get_all(CONTENT_ENCODING).iter().map(HeaderValue::as_bytes);
    let mut encodings = lines.flat_map(|line| line.split(|b| *b == b',')).map(<[u8]>::trim_ascii);
    if encodings.all(|encoding| encoding.is_empty() || encoding.eq_ignore_ascii_case(b"identity")) {
        return Ok(());
    }
    Err(Problem::from_code(Code::UnsupportedEncoding))
}

fn body_error(error: &(dyn Error + 'static)) -> Problem {
    let mut causes = successors(Some(error), |&error| error.source());
    match causes.find_map(|cause| cause.downcast_ref::<TokenRejection>()) {
        Some(reason) => {
            Problem::invalid_token(format!("the access token {reason} during the request"))
        }
        None => Problem::new(Code::BadRequest, "the request body is truncated or malformed"),
    }
}

fn no_memory_problem() -> Problem {
    let detail = "the memory budget for request bodies is exhausted; try again later";
    Problem::new(Code::Overloaded, detail)
}

#[cfg(test)]
mod tests {
    use a3_types::memory::MemoryPlan;
    use axum::Error;
    use futures_util::{StreamExt, stream};

    use super::*;

    fn bodies(max: usize) -> BodyBudget {
        let options = Options {
            value_bytes_max: max,
            batch_bytes_max: 2 * max,
            memory: MemoryPlan { body_bytes: 2 * max, ..MemoryPlan::LARGEST },
            body_timeout: Duration::from_secs(30),
            ..Options::default()
        };
        BodyBudget::new(&options)
    }

    fn chunks(chunks: &[&'static str]) -> Body {
        let chunks: Vec<_> =
            chunks.iter().map(|p| Ok::<_, Error>(Bytes::from_static(p.as_bytes()))).collect();
        Body::from_stream(stream::iter(chunks))
    }

    #[tokio::test]
    async fn body_is_read_up_to_its_size_limit() {
        let bodies = bodies(6);
        assert_eq!(bodies.read(Body::empty()).await.unwrap().bytes, "");
        assert_eq!(bodies.read(Body::from("123456")).await.unwrap().bytes, "123456");
        assert_eq!(bodies.read(chunks(&["12", "", "34", "56"])).await.unwrap().bytes, "123456");

        assert_eq!(
            bodies.read(Body::from("1234567")).await.unwrap_err().code(),
            Code::ValueTooLarge
        );
        assert_eq!(
            bodies.read(chunks(&["12", "34567"])).await.unwrap_err().code(),
            Code::ValueTooLarge
        );

        let broken = stream::iter([Ok(Bytes::from_static(b"1")), Err(Error::new("gone"))]);
        assert_eq!(
            bodies.read(Body::from_stream(broken)).await.unwrap_err().code(),
            Code::BadRequest
        );

        let client = Requester::default();
        let largest_batch = bodies.read_batch(&client, Body::from("123456789012")).await;
        assert_eq!(largest_batch.unwrap().bytes.len(), 12);
        let oversized_batch = bodies.read_batch(&client, Body::from("1234567890123")).await;
        assert_eq!(oversized_batch.unwrap_err().code(), Code::BodyTooLarge);

        assert_eq!(bodies.memory_limit.used(), 0);
    }

    #[test]
    fn encoded_body_is_rejected_on_every_header_line() {
        let check = |lines: &[&'static str]| {
            let line = |line: &&'static str| (CONTENT_ENCODING, HeaderValue::from_static(line));
            reject_content_encoding(&lines.iter().map(line).collect())
                .map_err(|problem| problem.code())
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
        let started_at = Instant::now();

        assert_eq!(
            bodies(6).read(Body::from_stream(endless)).await.unwrap_err().code(),
            Code::BodyTimeout
        );
        assert_eq!(started_at.elapsed().as_secs(), 30);
    }

    #[tokio::test(start_paused = true)]
    async fn streamed_body_times_out_only_between_pieces() {
        let bodies = bodies(6);
        let started_at = Instant::now();
        let slow = stream::iter(0..10).then(async |_| {
            sleep(Duration::from_secs(29)).await;
            Ok::<_, Error>(Bytes::from_static(b"1234567"))
        });
        let mut body = Body::from_stream(slow.chain(stream::pending()));

        for _ in 0..10 {
            assert_eq!(
                bodies.next_streamed_chunk(&mut body, Instant::now()).await.unwrap().unwrap(),
                "1234567"
            );
        }
        assert_eq!(
            bodies.next_streamed_chunk(&mut body, Instant::now()).await.unwrap_err().code(),
            Code::BodyTimeout
        );
        assert_eq!(started_at.elapsed().as_secs(), 320);

        let broken = stream::iter([Ok(Bytes::from_static(b"1")), Err(Error::new("gone"))]);
        let mut body = Body::from_stream(broken);
        assert!(bodies.next_streamed_chunk(&mut body, Instant::now()).await.is_ok());
        assert_eq!(
            bodies.next_streamed_chunk(&mut body, Instant::now()).await.unwrap_err().code(),
            Code::BadRequest
        );
        assert!(
            bodies.next_streamed_chunk(&mut Body::empty(), Instant::now()).await.unwrap().is_none()
        );
    }

    const MIB: usize = 1024 * 1024;

    /// Returns a body of `count` chunks, each of which is `bytes` long and takes `seconds` to
    /// arrive.
    fn slow_body(count: usize, bytes: usize, seconds: u64) -> Body {
        Body::from_stream(stream::iter(0..count).then(move |_| async move {
            sleep(Duration::from_secs(seconds)).await;
            Ok::<_, Error>(vec![0; bytes])
        }))
    }

    #[tokio::test(start_paused = true)]
    async fn body_may_take_long_while_enough_arrives() {
        let bodies = bodies(8 * MIB);
        assert_eq!(bodies.read(slow_body(8, MIB, 29)).await.unwrap().bytes.len(), 8 * MIB);
        assert_eq!(bodies.read(slow_body(8, 100, 10)).await.unwrap_err().code(), Code::BodyTimeout);
    }

    #[tokio::test(start_paused = true)]
    async fn bodies_that_do_not_fit_together_all_arrive_and_small_ones_do_not_wait() {
        let bodies = bodies(8 * MIB);
        let large = async |_| {
            let _body = bodies.read(slow_body(8, MIB, 1)).await.unwrap();
            assert!(
                bodies.memory_limit.used() <= (16 + 8 + 2) * MIB,
                "{}",
                bodies.memory_limit.used()
            );
        };
        let small = async {
            sleep(Duration::from_secs(5)).await;
            let started_at = Instant::now();
            assert!(bodies.memory_limit.used() >= 16 * MIB);
            assert!(bodies.read(Body::from("v")).await.is_ok());
            assert!(started_at.elapsed().is_zero());
        };

        tokio::join!(futures_util::future::join_all([(); 6].map(large)), small);
        assert_eq!(bodies.memory_limit.used(), 0);
    }

    fn bodies_with_budget_of_one_mib() -> BodyBudget {
        BodyBudget::new(&Options {
            value_bytes_max: 8 * MIB,
            memory: MemoryPlan { body_bytes: MIB, ..MemoryPlan::LARGEST },
            ..Options::default()
        })
    }

    #[tokio::test(start_paused = true)]
    async fn overdraft_waits_briefly_for_the_previous_value_to_be_dropped() {
        let short = PREVIOUS_VALUE_WAIT_MAX / 2;
        let stuck = Duration::from_secs(3600);

        for (kept_for, expected_wait) in [(short, short), (stuck, PREVIOUS_VALUE_WAIT_MAX)] {
            let bodies = bodies_with_budget_of_one_mib();
            let value = bodies.read(slow_body(8, MIB, 0)).await.unwrap().bytes;
            let replicate = async {
                sleep(kept_for - Duration::from_millis(1)).await;
                drop(value);
            };
            let upload_two_more = async {
                for expected_wait in [expected_wait, Duration::ZERO] {
                    let started_at = Instant::now();
                    bodies.read(slow_body(8, MIB, 0)).await.unwrap();
                    assert_eq!(started_at.elapsed(), expected_wait, "kept for {kept_for:?}");
                }
            };

            tokio::join!(replicate, upload_two_more);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn queued_bodies_do_not_time_out_behind_values_that_stay_in_memory() {
        let bodies = bodies_with_budget_of_one_mib();
        let upload = async |_| bodies.read(slow_body(3, MIB, 0)).await.unwrap().bytes;

        let values = futures_util::future::join_all([(); 40].map(upload)).await;

        assert!(values.iter().all(|value| value.len() == 3 * MIB));
    }

    #[tokio::test(start_paused = true)]
    async fn body_that_has_not_arrived_takes_no_memory() {
        let bodies = bodies(8 * MIB);
        let mut waiting = Box::pin(bodies.read(slow_body(2, 1, 10)));
        assert!(tokio::time::timeout(Duration::from_secs(15), &mut waiting).await.is_err());
        assert_eq!(bodies.memory_limit.used(), 0);
    }
}
