//! How a pool's connections are divided, so that no kind of work starves the leases.

/// The batches of records and of tokens keep one connection each. Leases need two more.
const MIN_SPARE_FOR_BATCHES: usize = 4;

/// The number of connections for each kind of work.
#[derive(Debug, Clone, Copy)]
pub struct PoolLimits {
    /// Connections for rows, function calls and transactions, which get them in order of arrival.
    pub common: usize,
    /// Further connections for the same requests. One fence or table can use only a few of these.
    pub reserved: usize,
    /// Connections for leases, for records, and for cancelling a request.
    spare: usize,
    /// How many of all connections acquisitions may use. Further acquisitions wait outside the pool, so they
    /// do not queue in front of a renewal. A lower limit would slow them down if the server is far away. In
    /// a pool of two they may use both connections, because otherwise one blocked fence would hold up all
    /// others.
    pub acquisitions: usize,
}

impl PoolLimits {
    /// Divides 16 connections into 7 common, 4 reserved and 5 spare ones. A smaller pool has the same
    /// proportions. In a larger pool, most further connections are common, because only requests keep a
    /// connection for long.
    pub(crate) fn of(connections: u32) -> Self {
        let size = connections as usize;
        let reserved = (size / 4).min(3 + size / 16);
        let spare = (5 * size).div_ceil(16).min(4 + size / 16);
        Self {
            // A pool of one is that of a command, which does one thing at a time.
            common: (size - reserved - spare).max(1),
            reserved,
            spare,
            acquisitions: if size < 3 { size } else { size - (size / 8).max(1) },
        }
    }

    /// Returns whether batches may keep connections for themselves.
    pub fn has_room_for_batches(self) -> bool {
        self.spare >= MIN_SPARE_FOR_BATCHES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_size_leaves_a_connection_to_leases() {
        for size in 2..1000 {
            let limits = PoolLimits::of(size);
            let batches = if limits.has_room_for_batches() { 2 } else { 0 };
            assert!(
                limits.common + limits.reserved + batches < size as usize,
                "{size}"
            );
        }
    }

    #[test]
    fn acquisitions_leave_a_connection_to_holders_from_three_up() {
        let limits = [1, 2, 3, 5, 7, 8, 16].map(|size| PoolLimits::of(size).acquisitions);
        assert_eq!(limits, [1, 2, 2, 4, 6, 7, 14]);
    }

    #[test]
    fn limits_are_those_of_the_manual() {
        let limits = [2, 6, 16, 64].map(PoolLimits::of);
        let limits = limits.map(|limits| (limits.common, limits.reserved));
        assert_eq!(limits, [(1, 0), (3, 1), (7, 4), (49, 7)]);
    }
}
