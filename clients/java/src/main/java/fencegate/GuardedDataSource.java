package fencegate;

import java.io.Closeable;
import java.io.IOException;
import java.io.PrintWriter;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.util.logging.Logger;
import javax.sql.DataSource;

/** A data source whose connections have a {@link Guard}. Closing it closes the pool. */
final class GuardedDataSource implements DataSource, Closeable {
  private final ActiveLeases leases;
  private final DataSource source;
  private volatile boolean hasLoggedIn;

  GuardedDataSource(ActiveLeases leases, DataSource source) {
    this.leases = leases;
    this.source = source;
  }

  static DataSource unguarded(DataSource source) {
    return source instanceof GuardedDataSource guarded ? unguarded(guarded.source) : source;
  }

  @Override
  public Connection getConnection() throws SQLException {
    return guard(source::getConnection);
  }

  @Override
  public Connection getConnection(String user, String password) throws SQLException {
    return guard(() -> source.getConnection(user, password));
  }

  private Connection guard(SqlCall<Connection> connect) throws SQLException {
    try {
      Connection connection = connect.run();
      hasLoggedIn = true;
      return JdbcProxy.guard(leases, connection);
    } catch (SQLException e) {
      if (Errors.isDisconnection(e) || hasLoggedIn && Errors.isRejectedLogin(e)) {
        leases.grants().forEach(Grant::markOutage);
      }
      throw e;
    }
  }

  @Override
  public void close() throws IOException {
    try {
      if (source instanceof AutoCloseable pool) {
        pool.close();
      }
    } catch (IOException | RuntimeException e) {
      throw e;
    } catch (Exception e) {
      throw new IOException(e);
    }
  }

  /** Spring Boot unwraps to {@code DataSource} to find the URL for Flyway and Liquibase. */
  @Override
  public <T> T unwrap(Class<T> type) throws SQLException {
    if (type.isInstance(source)) {
      return type.cast(source);
    }
    return type.isInstance(this) ? type.cast(this) : source.unwrap(type);
  }

  @Override
  public boolean isWrapperFor(Class<?> type) throws SQLException {
    return type.isInstance(this) || type.isInstance(source) || source.isWrapperFor(type);
  }

  @Override
  public PrintWriter getLogWriter() throws SQLException {
    return source.getLogWriter();
  }

  @Override
  public void setLogWriter(PrintWriter writer) throws SQLException {
    source.setLogWriter(writer);
  }

  @Override
  public int getLoginTimeout() throws SQLException {
    return source.getLoginTimeout();
  }

  @Override
  public void setLoginTimeout(int seconds) throws SQLException {
    source.setLoginTimeout(seconds);
  }

  @Override
  public Logger getParentLogger() throws SQLFeatureNotSupportedException {
    return source.getParentLogger();
  }
}
