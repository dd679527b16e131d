package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import java.time.Duration;
import java.util.ArrayList;
import java.util.concurrent.FutureTask;
import org.junit.jupiter.api.Test;

class PoolTest {
  private static final Duration HOUR = Duration.ofHours(1);

  @Test
  void requestsShareTheOnlyConnectionOfARole() throws Exception {
    String role = name();
    sql("create role %s login connection limit 1 in role pg_read_all_data", role);
    sql("grant pg_write_all_data to %s", role);
    try (var locks = new Fencegate(URL, role, null);
        var lease = locks.lock(role, LockOptions.defaults().withTtl(Duration.ofSeconds(9)))) {
      var others = new ArrayList<FutureTask<JobResult>>();
      for (int i = 0; i < 16; i++) {
        others.add(inThread(() -> locks.oncePer(name(), HOUR, Lease::check)));
      }
      for (var other : others) {
        assertEquals(JobResult.RAN, other.get());
      }
      String isRenewed =
          "select expires_at > granted_at + '10 s' from fencegate.fences where name = '%s'";
      eventually(() -> (Boolean) sql(isRenewed, lease.name()));
    }
  }
}
