package fencegate;

import java.time.Duration;

// The clock stops while the machine sleeps, so only the next renewal or write then notices a loss.
/** A point in time on the monotonic clock. */
record Deadline(long nanos) {
  /** Longer times would overflow. */
  private static final Duration LONGEST = Duration.ofDays(100 * 365);

  static Deadline after(Duration time) {
    return new Deadline(System.nanoTime()).plus(time);
  }

  static Deadline never() {
    return after(LONGEST);
  }

  static Duration min(Duration one, Duration other) {
    return one.compareTo(other) <= 0 ? one : other;
  }

  Deadline plus(Duration time) {
    return new Deadline(nanos + min(time, LONGEST).toNanos());
  }

  boolean isBefore(Deadline other) {
    return nanos - other.nanos < 0;
  }

  boolean hasPassed() {
    return remaining().isZero();
  }

  Duration remaining() {
    return Duration.ofNanos(Math.max(0, nanos - System.nanoTime()));
  }
}
