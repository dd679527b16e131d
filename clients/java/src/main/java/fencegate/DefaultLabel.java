package fencegate;

import java.io.File;
import java.net.InetAddress;
import java.net.UnknownHostException;

/** Names the program, the host and the process. The program's arguments may have secrets. */
final class DefaultLabel {
  static final String TEXT =
      "%s on %s (process %s)".formatted(program(), host(), ProcessHandle.current().pid());

  private DefaultLabel() {}

  private static String program() {
    return new File(System.getProperty("sun.java.command", "java").split(" ", 2)[0]).getName();
  }

  private static String host() {
    try {
      return InetAddress.getLocalHost().getHostName();
    } catch (UnknownHostException e) {
      return System.getenv().getOrDefault("HOSTNAME", "an unknown host");
    }
  }
}
