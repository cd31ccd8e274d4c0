//! CUBIC that tells scattered loss from congestion.
//!
//! CUBIC shrinks its window at every loss, so a link that drops one packet in a hundred keeps the window at a dozen packets.
//! Here acknowledged bytes earn an allowance of lost ones. Loss beyond it, ECN marks and persistent congestion reach CUBIC.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// A few jumbo datagrams: the default of 14 KiB holds not even one.
const INITIAL_WINDOW_BYTES: u64 = 256 << 10;
/// One byte may be lost for so many that are acknowledged: 3 %.
const ACKNOWLEDGED_PER_LOST: u64 = 32;
/// The allowance is saved up to this: a link may drop a few batches of 64 KiB in a row.
const ALLOWANCE_BYTES_MAX: u64 = 256 << 10;

/// Makes the controller of each connection.
pub(super) struct LossTolerantCubic {
    /// The window stops growing at so many bytes.
    pub(super) window_max: u64,
}

impl ControllerFactory for LossTolerantCubic {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let mut cubic = CubicConfig::default();
        cubic.initial_window(INITIAL_WINDOW_BYTES);
        let cubic = Arc::new(cubic).build(now, current_mtu);
        Box::new(Tolerant { cubic, allowance: Allowance::FULL, window_max: self.window_max })
    }
}

/// Acknowledged bytes that no loss has been charged to.
#[derive(Clone, Copy, Debug)]
struct Allowance(u64);

impl Allowance {
    const FULL: Self = Self(ALLOWANCE_BYTES_MAX * ACKNOWLEDGED_PER_LOST);

    fn earn(&mut self, acknowledged: u64) {
        self.0 = (self.0 + acknowledged).min(Self::FULL.0);
    }

    /// Charges a loss. Returns whether the allowance covered it.
    fn spend(&mut self, lost: u64) -> bool {
        let left = self.0.checked_sub(lost.saturating_mul(ACKNOWLEDGED_PER_LOST));
        self.0 = left.unwrap_or(0);
        left.is_some()
    }
}

struct Tolerant {
    cubic: Box<dyn Controller>,
    allowance: Allowance,
    window_max: u64,
}

impl Controller for Tolerant {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.allowance.earn(bytes);
        // A window far above what may be in flight would take long to come down under congestion.
        let is_ample = self.cubic.window() >= self.window_max;
        self.cubic.on_ack(now, sent, bytes, app_limited || is_ample, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest: Option<u64>) {
        self.cubic.on_end_acks(now, in_flight, app_limited, largest);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        // An ECN mark comes without lost bytes.
        if is_persistent || lost_bytes == 0 || !self.allowance.spend(lost_bytes) {
            self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { cubic: self.cubic.clone_box(), ..*self })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// How many of 1,000 losses count as congestion, if one packet in `every` is lost.
    fn congestion_events(every: u64) -> usize {
        let mut allowance = Allowance::FULL;
        let is_congestion = |_: &u32| {
            allowance.earn((every - 1) * 1452);
            !allowance.spend(1452)
        };
        (0..1000).filter(is_congestion).count()
    }

    #[test]
    fn scattered_loss_is_no_congestion_and_heavy_loss_is() {
        assert_eq!(congestion_events(100), 0);
        assert_eq!(congestion_events(40), 0);
        assert!(congestion_events(10) > 700);
    }

    #[test]
    fn the_window_shrinks_for_marks_bursts_and_outages() {
        let start = Instant::now();
        let window_after = |is_persistent, lost_bytes| {
            let mut controller = Arc::new(LossTolerantCubic { window_max: 4 << 20 }).build(start, 1452);
            let later = start + Duration::from_millis(5);
            controller.on_congestion_event(later, later, is_persistent, lost_bytes);
            controller.window()
        };
        assert_eq!(window_after(false, 1452), INITIAL_WINDOW_BYTES);
        for (is_persistent, lost_bytes) in [(false, 0), (false, ALLOWANCE_BYTES_MAX + 1), (true, 1452)] {
            assert!(window_after(is_persistent, lost_bytes) < INITIAL_WINDOW_BYTES);
        }
    }
}
