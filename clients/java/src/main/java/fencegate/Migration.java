package fencegate;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.sql.SQLException;
import java.sql.SQLWarning;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import org.postgresql.util.PSQLWarning;

/** Installs or upgrades the schema fencegate, with the script in the jar. */
final class Migration {
  private Migration() {}

  /** Logs the server's warnings, and returns them. */
  static List<String> run(Pool pool) {
    try (Pool.Session session = pool.open();
        Statement statement = session.connection().createStatement()) {
      // It waits for other migrations.
      session.connection().setNetworkTimeout(Runnable::run, 0);
      statement.setEscapeProcessing(false);
      List<String> warnings = execute(statement, Pool.readCommitted(script()));
      // The script renews only the protections whose tables it can lock at once.
      warnings.removeIf(warning -> warning.contains("renew_protections"));
      warnings.addAll(execute(statement, "call fencegate.renew_protections()"));
      warnings.forEach(warning -> Errors.LOG.log(System.Logger.Level.WARNING, warning));
      return warnings;
    } catch (SQLException e) {
      throw new FencegateException("could not migrate: " + Errors.message(e), e);
    }
  }

  private static List<String> execute(Statement statement, String sql) throws SQLException {
    statement.execute(sql);
    var warnings = new ArrayList<String>();
    for (SQLWarning next = statement.getWarnings(); next != null; next = next.getNextWarning()) {
      if (Errors.hasState(next, "01") && next instanceof PSQLWarning warning) {
        String hint = warning.getServerErrorMessage().getHint();
        warnings.add(warning.getMessage() + (hint == null ? "" : ". " + hint));
      } else {
        Errors.LOG.log(System.Logger.Level.DEBUG, next.getMessage());
      }
    }
    return warnings;
  }

  private static String script() {
    try (InputStream script = Migration.class.getResourceAsStream("schema.sql")) {
      return new String(script.readAllBytes(), UTF_8);
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }
}
