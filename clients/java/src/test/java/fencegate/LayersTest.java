package fencegate;

import static org.junit.jupiter.api.Assertions.*;

import java.io.PrintWriter;
import java.io.StringWriter;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeSet;
import java.util.regex.MatchResult;
import java.util.regex.Pattern;
import java.util.spi.ToolProvider;
import org.junit.jupiter.api.Test;

/** Holds the compiled classes to the table of rooms in the README. */
class RoomsTest {
  private static final Pattern ROW = Pattern.compile("(?m)^\\| (\\w+) \\|(.*`.*)\\|(.*)\\|$");
  private static final Pattern NAME = Pattern.compile("`(\\w+)`");
  private static final Pattern USE =
      Pattern.compile("fencegate\\.(\\w+)\\S* +-> fencegate\\.(\\w+)");

  @Test
  void eachRoomUsesOnlyThoseThatTheReadmeAllows() throws Exception {
    Map<String, String> roomOf = new HashMap<>();
    Map<String, List<String>> allowed = new HashMap<>();
    Set<String> above = new HashSet<>();
    for (MatchResult row : ROW.matcher(Files.readString(Path.of("README.md"))).results().toList()) {
      String room = row.group(1);
      NAME.matcher(row.group(2)).results().forEach(name -> roomOf.put(name.group(1), room));
      allowed.put(room, List.of(row.group(3).strip().split(", ")));
      above.add(room);
      assertTrue(
          allowed.get(room).stream().noneMatch(above::contains), room + " uses a room above it");
    }
    try (var files = Files.list(Path.of("src/main/java/fencegate"))) {
      var names = files.map(file -> file.getFileName().toString().replace(".java", ""));
      assertEquals(
          new TreeSet<>(names.filter(name -> !name.equals("package-info")).toList()),
          new TreeSet<>(roomOf.keySet()));
    }

    var output = new StringWriter();
    var out = new PrintWriter(output);
    var classes = Path.of(Lease.class.getProtectionDomain().getCodeSource().getLocation().toURI());
    ToolProvider.findFirst("jdeps")
        .orElseThrow()
        .run(out, out, "-verbose:class", "-filter:none", classes.toString());
    List<MatchResult> uses = USE.matcher(output.toString()).results().toList();
    assertFalse(uses.isEmpty(), output.toString());
    var forbidden = new TreeSet<String>();
    for (MatchResult use : uses) {
      String from = roomOf.get(use.group(1));
      String to = roomOf.get(use.group(2));
      if (!from.equals(to) && !allowed.get(from).contains(to)) {
        forbidden.add(use.group(1) + " uses " + use.group(2));
      }
    }
    assertEquals(Set.of(), forbidden);
  }
}
