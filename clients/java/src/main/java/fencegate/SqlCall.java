package fencegate;

import java.sql.SQLException;

/** A call of the driver. */
@FunctionalInterface
interface SqlCall<T> {
  T run() throws SQLException;
}
