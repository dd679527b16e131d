package fencegate;

import java.sql.Timestamp;
import java.time.Duration;
import java.time.Instant;
import java.util.Optional;

/** The holder of a lock, as {@link Fencegate#holder} has seen it. */
public final class Holder {
  private static final String QUERY =
      """
      select coalesce(label, ''), number, coalesce(service, ''), granted_at,
             (extract(epoch from expires_at - clock_timestamp()) * 1000)::bigint
        from fencegate.fences where name = ? and held\
      """;

  private final String label;
  private final long number;
  private final String lockService;
  private final Instant grantedAt;
  private final Duration expiresIn;

  private Holder(Object[] row) {
    label = (String) row[0];
    number = (Long) row[1];
    lockService = (String) row[2];
    grantedAt = ((Timestamp) row[3]).toInstant();
    expiresIn = row[4] instanceof Long millis ? Duration.ofMillis(Math.max(millis, 0)) : null;
  }

  static Optional<Holder> query(Pool pool, String name) {
    return Optional.ofNullable(pool.query(QUERY, name)).map(Holder::new);
  }

  /** The holder's description of itself. */
  public String label() {
    return label;
  }

  /** The number of the holder's token. */
  public long number() {
    return number;
  }

  /** The service that granted the lock, such as {@code postgres} or {@code etcd}. */
  public String lockService() {
    return lockService;
  }

  /** When the holder got its token. */
  public Instant grantedAt() {
    return grantedAt;
  }

  /** The time until the lock expires, unless it is renewed. Empty if that is not known. */
  public Optional<Duration> expiresIn() {
    return Optional.ofNullable(expiresIn);
  }

  @Override
  public String toString() {
    return "Holder[%s, token %d]".formatted(label, number);
  }
}
