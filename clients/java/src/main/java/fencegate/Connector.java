package fencegate;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.net.URLDecoder;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Map;
import java.util.Properties;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.postgresql.Driver;

/** Opens the client's own connections. */
@FunctionalInterface
interface Connector {
  Pattern URL =
      Pattern.compile(
          "(?:jdbc:)?postgres(?:ql)?://(?:(?<user>[^:/?]*)(?::(?<password>[^/?]*))?@)?"
              + "(?<hosts>[^/?@]*)(?:/(?<database>[^/?@]*))?(?:\\?(?<query>.*))?");

  /** The driver's names for parameters of libpq. */
  Map<String, String> PARAMETERS =
      Map.of("application_name", "ApplicationName", "connect_timeout", "connectTimeout");

  Connection connect() throws SQLException;

  /** Takes the URL apart, because the driver puts a URL that it cannot parse into its log. */
  static Connector of(String url, String user, String password) {
    Matcher parts = URL.matcher(url.strip());
    Errors.require(
        parts.matches(),
        "the URL is neither jdbc:postgresql://host/database nor postgres://user:password@host/database."
            + " Percent-encode special characters in the password");
    var properties = new Properties();
    properties.putAll(
        Map.of("ApplicationName", "fencegate", "connectTimeout", "6", "socketTimeout", "6"));
    for (String part : new String[] {"user", "password"}) {
      if (parts.group(part) != null) {
        properties.put(part, decode(parts.group(part).replace("+", "%2B")));
      }
    }
    if (parts.group("query") != null) {
      for (String parameter : parts.group("query").split("&")) {
        String[] pair = parameter.split("=", 2);
        properties.put(
            PARAMETERS.getOrDefault(pair[0], pair[0]), pair.length == 2 ? decode(pair[1]) : "");
      }
    }
    if (user != null) {
      properties.put("user", user);
    }
    if (password != null) {
      properties.put("password", password);
    }
    String database = parts.group("database") == null ? "" : parts.group("database");
    String address = "jdbc:postgresql://" + parts.group("hosts") + "/" + database;
    return () -> new Driver().connect(address, properties);
  }

  private static String decode(String text) {
    try {
      return URLDecoder.decode(text, UTF_8);
    } catch (IllegalArgumentException e) {
      // Its message quotes the text.
      throw new IllegalArgumentException("the URL has a % that begins no escape: write it as %25");
    }
  }
}
