//! Messages that a key listing uses to fetch a replica's keys in order.

use a3_ports::{PeerReply, PeerRequest};
use a3_types::limits::{DELIMITER_BYTES_MAX, KEY_BYTES_MAX, SCAN_ROWS_MAX};
use a3_types::{Direction, Epoch, KeyRange, RecordInfo, ScanEntry, ScanPage, ScanRequest, Version};
use bytes::Bytes;

use super::value::{
    CallMessage, WireValue, message, read, replica_replies, values, wrong_call_error,
};
use super::{Malformed, proto};

/// Maximum length of a scan position. To resume just after a key, a scan appends one byte to it.
const POSITION_BYTES_MAX: usize = KEY_BYTES_MAX + 1;

values! {
    bool = Direction: |direction| direction == Direction::Reverse,
        |is_reverse| Ok(Direction::from_reverse(is_reverse));
    u32 = bool: |omits| if omits { u32::MAX } else { 0 }, |omitted_max| Ok(omitted_max > 0);
}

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
    before if before.as_ref().is_none_or(|before| before.len() <= POSITION_BYTES_MAX),
    reverse,
    ..Default::default()
} = ScanRequest: ScanRequest {
    range: KeyRange { from, before, direction: reverse },
    omits_tombstones: omitted_max,
    slots, prefix, delimiter, samples, limit, values, now, omits_huge
});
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
/// `next` cursor moves on. Otherwise, a faulty peer could keep us fetching pages forever.
pub(super) fn check_page(request: &ScanRequest, page: &ScanPage) -> Result<(), Malformed> {
    let direction = request.range.direction;
    let start = request.range.start();
    let keys = page.entries.iter().map(|entry| &entry.key);
    if !keys.is_sorted_by(|a, b| direction.order(a.as_bytes(), b.as_bytes()).is_lt())
        || page.entries.first().is_some_and(|first| !direction.is_ahead(&first.key, &start))
    {
        return Err("the scanned keys are not in order".into());
    }

    let goes_back = |next: &Bytes| match page.entries.last() {
        Some(last) => direction.is_ahead(&last.key, next),
        None => direction.order(next, &start).is_le(),
    };
    if page.next.as_ref().is_some_and(goes_back) {
        return Err("the next page begins before the end of this one".into());
    }
    Ok(())
}
