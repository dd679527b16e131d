package fencegate;

/**
 * What the schemas of older releases lack, and what the client does without it.
 *
 * <pre>
 * up to  lacks                    the client                            in
 * 0.1.2  skip_reason              gives no reason for a skip            Once
 * 0.1.3  complete, has_succeeded  takes a clean release for a success   Verdicts
 * 0.1.3  backfill                 sends it only if it is true           Acquisition
 * 0.1.4  exactly_once             sends it only if it is true           Acquisition
 * 0.1.4  end_run                  releases, and reads what was stored   Verdicts
 * 0.1.6  end_run for oncePer      takes a clean release for a success   Verdicts
 * </pre>
 */
final class OlderReleases {
  /**
   * Fails like a missing function if end_run cannot judge a run of {@code oncePer}. It names a
   * function that came with the same release.
   */
  static final String REQUIRE_VERDICT_FOR_ONCE =
      " where 'fencegate.has_written'::regproc is not null";

  private OlderReleases() {}

  static String flagArgument(String name, boolean isSet) {
    return isSet ? ", " + name + " => true" : "";
  }

  /** Returns null if the schema lacks the query's function. */
  static Object[] queryUnlessOld(Pool pool, String sql, Object... parameters) {
    try {
      return pool.query(sql, parameters);
    } catch (FencegateException e) {
      if (Errors.hasState(e, Errors.UNDEFINED_FUNCTION)) {
        return null;
      }
      throw e;
    }
  }
}
