//! Messages that a key listing uses to fetch a replica's keys in order.

use a3_ports::{PeerReply, PeerRequest};
use a3_types::limits::{DELIMITER_BYTES_MAX, KEY_BYTES_MAX, SCAN_ROWS_MAX};
use a3_types::{Epoch, RecordInfo, ScanEntry, ScanPage, ScanRequest, Version};

use super::value::{CallMessage, WireValue, message, read, replica_replies, wrong_call_error};
use super::{Malformed, proto};

/// Maximum length of a scan position. To resume just after a key, a scan appends one byte to it.
const POSITION_BYTES_MAX: usize = KEY_BYTES_MAX + 1;

message!(proto::ScanRequest {
    slots,
    prefix if prefix.len() <= POSITION_BYTES_MAX,
    from if from.len() <= POSITION_BYTES_MAX,
    delimiter if delimiter.len() <= DELIMITER_BYTES_MAX,
    samples,
    limit,
    values,
    now,
    omitted_max,
    omits_huge,
    ..Default::default()
} = ScanRequest);
message!(proto::ScanReply {
    entries if entries.len() <= SCAN_ROWS_MAX,
    next if next.as_ref().is_none_or(|next| next.len() <= POSITION_BYTES_MAX),
    doubtful,
    has_omitted,
    ..Default::default()
} = ScanPage);
message!(proto::ScanEntry { key, copy, skips } = ScanEntry);
message!(proto::Outline {
    hlc, writer, rmw, written, tombstone, checksum, bytes, content_type, expires_at_ms, value
} = RecordInfo: RecordInfo {
    version: Version { hlc, writer, rmw },
    written, tombstone, checksum, bytes, content_type, expires_at_ms, value
});

replica_replies! { ScanReply = Scanned; }

impl CallMessage for proto::ScanRequest {
    type Value = PeerRequest;

    fn write(request: PeerRequest) -> Result<Self, Malformed> {
        let PeerRequest::Scan { epoch, scan } = request else {
            return Err(wrong_call_error(&request));
        };
        Ok(Self { epoch: epoch.0, ..scan.into_wire() })
    }

    fn read(self) -> Result<PeerRequest, Malformed> {
        let epoch = Epoch(self.epoch);
        let scan = ScanRequest::from_wire(self)?;
        let samples = scan.samples.max(1);
        let limit = scan.limit.max(1);
        Ok(PeerRequest::Scan { epoch, scan: ScanRequest { samples, limit, ..scan } })
    }
}

/// Checks that the page's keys are sorted and do not precede the requested position, and that the
/// `next` cursor moves forward. Otherwise, a faulty peer could keep us fetching pages forever.
pub(super) fn check_page(request: &ScanRequest, page: &ScanPage) -> Result<(), Malformed> {
    let keys = page.entries.iter().map(|entry| entry.key.bytes());
    if !keys.clone().is_sorted_by(|a, b| a < b)
        || keys.clone().next().is_some_and(|first| first < &request.from)
    {
        return Err("the scanned keys are not in order".into());
    }
    if page.next.as_ref().is_some_and(|next| next <= keys.last().unwrap_or(&request.from)) {
        return Err("the next page begins before the end of this one".into());
    }
    Ok(())
}
