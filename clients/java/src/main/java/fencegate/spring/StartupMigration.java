package fencegate.spring;

import fencegate.Fencegate;
import fencegate.FencegateException;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import javax.sql.DataSource;
import org.springframework.core.env.Environment;
import org.springframework.jdbc.datasource.UserCredentialsDataSourceAdapter;

/**
 * Installs or upgrades the schema at the start. A failure is logged, and does not stop the
 * application: an administrator may have installed the schema, or the database may be down.
 */
final class StartupMigration {
  private static final System.Logger LOG = System.getLogger("fencegate");

  /** The application's role, quoted, if it may not use the schema. */
  private static final String ROLE_WITHOUT_USAGE =
      "select quote_ident(current_user) where not has_schema_privilege('fencegate', 'usage')";

  private StartupMigration() {}

  static void run(DataSource application, Environment settings) {
    var failures = new ArrayList<String>();
    for (DataSource owner : owners(application, settings)) {
      try (var client = new Fencegate(owner)) {
        client.migrate();
        if (owner != application) {
          grantUsage(owner, application);
        }
        return;
      } catch (FencegateException | SQLException e) {
        failures.add(e.getMessage());
      }
    }
    LOG.log(
        Level.WARNING,
        String.join("; ", failures)
            + ". Locks fail without the schema fencegate. Set fencegate.migration.username to its"
            + " owner, or install it and set fencegate.migration.enabled=false");
  }

  /** The roles that may own the schema, in the order in which they are tried. */
  private static List<DataSource> owners(DataSource application, Environment settings) {
    String owner = settings.getProperty("fencegate.migration.username");
    if (owner != null) {
      return List.of(as(application, owner, settings.getProperty("fencegate.migration.password")));
    }
    var owners = new ArrayList<>(List.of(application));
    for (String tool : List.of("spring.flyway", "spring.liquibase")) {
      String user = settings.getProperty(tool + ".user");
      if (user != null) {
        owners.add(as(application, user, settings.getProperty(tool + ".password")));
      }
    }
    return owners;
  }

  private static DataSource as(DataSource source, String user, String password) {
    var adapter = new UserCredentialsDataSourceAdapter();
    adapter.setTargetDataSource(source);
    adapter.setUsername(user);
    adapter.setPassword(password);
    return adapter;
  }

  private static void grantUsage(DataSource owner, DataSource application) throws SQLException {
    try (Connection user = application.getConnection();
        Statement query = user.createStatement();
        ResultSet role = query.executeQuery(ROLE_WITHOUT_USAGE)) {
      if (role.next()) {
        try (Connection connection = owner.getConnection();
            Statement grant = connection.createStatement()) {
          grant.execute("grant usage on schema fencegate to " + role.getString(1));
        }
      }
    }
  }
}
