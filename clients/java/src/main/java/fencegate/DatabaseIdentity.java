package fencegate;

/**
 * Tells whether two clients use one database, whatever their addresses are.
 *
 * @param system the identifier of the cluster, or null if the server does not reveal it
 */
record DatabaseIdentity(String name, String system) {
  private static final String FEATURE_NOT_SUPPORTED = "0A000";

  static DatabaseIdentity query(Pool pool) {
    String select = "select current_database()::text, ";
    Object[] row;
    try {
      row = pool.query(select + "(pg_control_system()).system_identifier::text");
    } catch (FencegateException e) {
      // A managed server may deny the function.
      if (!Errors.hasState(e, Errors.INSUFFICIENT_PRIVILEGE, FEATURE_NOT_SUPPORTED)) {
        throw e;
      }
      row = pool.query(select + "null::text");
    }
    return new DatabaseIdentity((String) row[0], (String) row[1]);
  }

  /** In doubt it is true: then a wrong lease refuses a write, and none goes unguarded. */
  boolean matches(DatabaseIdentity other) {
    return name.equals(other.name)
        && (system == null || other.system == null || system.equals(other.system));
  }
}
