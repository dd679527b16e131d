package fencegate;

import java.net.URI;

/** Converts the URLs of the test servers. pgjdbc takes a login only as parameters. */
public final class JdbcUrl {
  private JdbcUrl() {}

  public static String of(String postgresUrl) {
    URI url = URI.create(postgresUrl);
    String login = url.getRawUserInfo().replaceFirst(":", "&password=");
    return "jdbc:postgresql://%s:%d%s?user=%s"
        .formatted(url.getHost(), url.getPort(), url.getRawPath(), login);
  }
}
