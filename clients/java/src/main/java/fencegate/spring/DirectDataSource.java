package fencegate.spring;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Map;
import java.util.Properties;
import java.util.function.Supplier;
import javax.sql.DataSource;
import org.postgresql.PGConnection;
import org.springframework.boot.jdbc.DataSourceBuilder;
import org.springframework.core.env.Environment;
import org.springframework.jdbc.datasource.AbstractDataSource;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.SimpleDriverDataSource;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.util.ClassUtils;

/**
 * Opens connections as a pool does, but beside it: a busy pool must not delay a renewal. It reads
 * the pool's settings each time, so it follows {@code @ServiceConnection} and rotated passwords.
 */
final class DirectDataSource extends AbstractDataSource {
  private static final boolean HAS_HIKARI =
      ClassUtils.isPresent(
          "com.zaxxer.hikari.HikariDataSource", DirectDataSource.class.getClassLoader());

  private static final Map<String, String> DEFAULTS =
      Map.of("ApplicationName", "fencegate", "connectTimeout", "6", "socketTimeout", "6");

  private final Supplier<DataSource> pool;
  private final Environment settings;

  DirectDataSource(Supplier<DataSource> pool, Environment settings) {
    this.pool = pool;
    this.settings = settings;
  }

  @Override
  public Connection getConnection() throws SQLException {
    return getConnection(
        settings.getProperty("fencegate.datasource.username"),
        settings.getProperty("fencegate.datasource.password"));
  }

  /** With a null user, it logs in as the pool does. */
  @Override
  public Connection getConnection(String user, String password) throws SQLException {
    DataSource source = derive();
    Connection connection =
        user == null ? source.getConnection() : source.getConnection(user, password);
    if (!connection.isWrapperFor(PGConnection.class)) {
      connection.close();
      throw new SQLException("the primary DataSource is not Postgres: set fencegate.enabled=false");
    }
    return connection;
  }

  private DataSource derive() throws SQLException {
    DataSource origin = pool.get();
    while (origin instanceof DelegatingDataSource proxy) {
      origin = proxy.getTargetDataSource();
    }
    String url = settings.getProperty("fencegate.datasource.url");
    var properties = new Properties();
    properties.putAll(DEFAULTS);
    // A routing data source would unwrap to the pool of whichever thread connects.
    boolean isRouting = origin instanceof AbstractRoutingDataSource;
    if (HAS_HIKARI && !isRouting && origin.isWrapperFor(HikariDataSource.class)) {
      HikariDataSource hikari = origin.unwrap(HikariDataSource.class);
      if (url == null && hikari.getDataSource() != null) {
        return hikari.getDataSource();
      }
      hikari.getDataSourceProperties().forEach((key, value) -> properties.put(key, "" + value));
      origin = hikari;
    }
    SimpleDriverDataSource source;
    try {
      source =
          DataSourceBuilder.derivedFrom(origin).type(SimpleDriverDataSource.class).url(url).build();
    } catch (RuntimeException hasNoSettings) {
      source = DataSourceBuilder.create().type(SimpleDriverDataSource.class).url(url).build();
    }
    if (source.getUrl() == null) {
      throw new SQLException(
          "cannot determine the URL of the primary DataSource: set fencegate.datasource.url");
    }
    source.setConnectionProperties(properties);
    return source;
  }
}
