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
  private final Fencegate client;
  private final DataSource source;

  GuardedDataSource(Fencegate client, DataSource source) {
    this.client = client;
    this.source = source;
  }

  static DataSource unguarded(DataSource source) {
    return source instanceof GuardedDataSource guarded ? unguarded(guarded.source) : source;
  }

  @Override
  public Connection getConnection() throws SQLException {
    return Interceptor.guard(client, source.getConnection());
  }

  @Override
  public Connection getConnection(String user, String password) throws SQLException {
    return Interceptor.guard(client, source.getConnection(user, password));
  }

  @Override
  public void close() throws IOException {
    if (source instanceof Closeable pool) {
      pool.close();
    }
  }

  @Override
  public <T> T unwrap(Class<T> type) throws SQLException {
    return type.isInstance(this) ? type.cast(this) : source.unwrap(type);
  }

  @Override
  public boolean isWrapperFor(Class<?> type) throws SQLException {
    return type.isInstance(this) || source.isWrapperFor(type);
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
