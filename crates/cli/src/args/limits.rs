//! Limits and timeouts of the gateway: a flag for each.

use std::{ops::RangeInclusive, time::Duration};

use clap::Args;
use fencegate_gateway::http::Config;

use crate::{
    input::MAX_VALUE_MIB,
    values::{MAX_DURATION, bytes, duration, format_bytes, format_duration, format_number, in_range, number},
};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const GIB: usize = 1 << 30;
const TIMEOUT_RANGE: RangeInclusive<Duration> = Duration::from_millis(1)..=MAX_DURATION;
const KEEP_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=MAX_DURATION;
const PAUSE_RANGE: RangeInclusive<Duration> = Duration::ZERO..=MAX_DURATION;

/// Declares a flag for fields of [`Config`], which has their defaults and help texts.
macro_rules! limits {
    ($($name:ident: $type:ty = $unit:literal, $range:expr, $parse:ident, $format:ident;)*) => {
        #[derive(Args)]
        #[command(next_help_heading = "Limits and timeouts")]
        pub struct LimitArgs {
            $(
                #[arg(
                    long,
                    env,
                    hide_short_help = true,
                    value_name = $unit,
                    help = Config::help(stringify!($name)),
                    default_value = $format(Config::default().$name),
                    value_parser = in_range::<$type>($range, $parse, $format),
                )]
                $name: $type,
            )*
        }

        impl LimitArgs {
            pub fn apply(&self, config: &mut Config) {
                $(config.$name = self.$name;)*
            }
        }
    };
}

limits! {
    max_value: usize = "BYTES", 1..=MAX_VALUE_MIB as usize * MIB, bytes, format_bytes;
    max_transaction: usize = "BYTES", 1..=GIB, bytes, format_bytes;
    max_json: usize = "BYTES", KIB..=GIB, bytes, format_bytes;
    max_bodies: usize = "BYTES", 16 * KIB..=1024 * GIB, bytes, format_bytes;
    max_connections: usize = "NUMBER", 1..=10_000_000, number, format_number;
    max_head: u32 = "BYTES", 8 << 10..=16 << 20, bytes, format_bytes;
    max_headers: usize = "NUMBER", 10..=10_000, number, format_number;
    first_head_timeout: Duration = "DURATION", TIMEOUT_RANGE, duration, format_duration;
    head_timeout: Duration = "DURATION", TIMEOUT_RANGE, duration, format_duration;
    body_timeout: Duration = "DURATION", TIMEOUT_RANGE, duration, format_duration;
    stall_timeout: Duration = "DURATION", TIMEOUT_RANGE, duration, format_duration;
    idempotency_keep: Duration = "DURATION", KEEP_RANGE, duration, format_duration;
    fence_keep: Duration = "DURATION", KEEP_RANGE, duration, format_duration;
    max_wait: Duration = "DURATION", PAUSE_RANGE, duration, format_duration;
    max_waiting: usize = "NUMBER", 0..=10_000_000, number, format_number;
    max_listeners: usize = "NUMBER", 0..=10_000_000, number, format_number;
    log_lines: u32 = "NUMBER", 0..=u32::MAX, number, format_number;
    lease_timeout: Duration = "DURATION", TIMEOUT_RANGE, duration, format_duration;
    read_timeout: Duration = "DURATION", TIMEOUT_RANGE, duration, format_duration;
    write_timeout: Duration = "DURATION", TIMEOUT_RANGE, duration, format_duration;
    probe_timeout: Duration = "DURATION", TIMEOUT_RANGE, duration, format_duration;
    drain_notice: Duration = "DURATION", PAUSE_RANGE, duration, format_duration;
    drain_timeout: Duration = "DURATION", PAUSE_RANGE, duration, format_duration;
}
