package fencegate.adapter;

import static java.nio.charset.StandardCharsets.UTF_8;

import fencegate.Fencegate;
import fencegate.LockOptions;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.sql.Connection;
import java.time.Duration;
import java.util.UUID;
import org.postgresql.PGConnection;

/** For benches/clients/round_trips.py: carries out one order a line, and prints "done". */
public final class RoundTrips {
  private RoundTrips() {}

  public static void main(String[] arguments) throws Exception {
    String url = System.getenv("DATABASE_URL");
    var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    try (var locks = new Fencegate(url);
        Connection connection = locks.guard(Main.source(url)).getConnection()) {
      if (System.getenv("POOLED") == null) {
        connection.unwrap(PGConnection.class).setPrepareThreshold(5);
      }
      for (String order; (order = input.readLine()) != null; System.out.println("done")) {
        if (order.equals("lock")) {
          locks.lock(
              UUID.randomUUID().toString(), LockOptions.defaults().withTtl(Duration.ofMinutes(10)));
          continue;
        }
        connection.setAutoCommit(order.equals("statement"));
        try (var update =
            connection.prepareStatement("update counter set n = n + 1 where id = ?")) {
          update.setInt(1, 1);
          update.execute();
        }
        connection.setAutoCommit(true);
      }
    }
  }
}
