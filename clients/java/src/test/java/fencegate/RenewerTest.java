package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.URI;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import org.junit.jupiter.api.Test;

class RenewerTest {
  private static final URI SERVER = URI.create(variable("DATABASE_URL"));
  private static final Duration TTL = Duration.ofSeconds(10);

  /** What the relay adds in each direction. */
  private volatile long delayMillis;

  /** One renewal after the other would take four times the ttl. */
  @Test
  void manyLeasesOutlastSlowRenewals() throws Exception {
    String prefix = name();
    var leases = new ArrayList<Lease>();
    try (var relay = new ServerSocket(0, 0, InetAddress.getByName(SERVER.getHost()));
        var locks =
            new Fencegate(URL.replace(":" + SERVER.getPort(), ":" + relay.getLocalPort()))) {
      inThread(() -> accept(relay));
      for (int i = 0; i < 200; i++) {
        leases.add(locks.lock(prefix + i, LockOptions.defaults().withTtl(TTL)));
      }
      delayMillis = 100;
      Instant limit = Instant.now().plus(TTL).plus(TTL.dividedBy(2));
      String areRenewed = "select min(expires_at) > '%s' from fencegate.fences where name ^@ '%s'";
      eventually(() -> {
        Thread.sleep(delayMillis);
        assertTrue(leases.stream().noneMatch(Lease::isLost));
        return (Boolean) sql(areRenewed, limit, prefix);
      });
      delayMillis = 0;
    } finally {
      Context.replace(Context.EMPTY);
    }
  }

  private Void accept(ServerSocket relay) throws Exception {
    while (true) {
      Socket client = relay.accept();
      var server = new Socket(SERVER.getHost(), SERVER.getPort());
      inThread(() -> forward(client, server));
      inThread(() -> forward(server, client));
    }
  }

  private Void forward(Socket from, Socket to) throws Exception {
    try (to) {
      var buffer = new byte[1 << 16];
      for (int count; (count = from.getInputStream().read(buffer)) > 0; ) {
        Thread.sleep(delayMillis);
        to.getOutputStream().write(buffer, 0, count);
      }
    }
    return null;
  }
}
