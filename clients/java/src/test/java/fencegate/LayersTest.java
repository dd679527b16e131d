package fencegate;

import static org.junit.jupiter.api.Assertions.*;

import java.io.PrintWriter;
import java.io.StringWriter;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeSet;
import java.util.regex.MatchResult;
import java.util.regex.Pattern;
import java.util.spi.ToolProvider;
import org.junit.jupiter.api.Test;

/** Holds the compiled classes to the table of layers in the README. */
class LayersTest {
  private static final Pattern ROW = Pattern.compile("(?m)^\\| (\\w+) \\|(.*`.*)\\|(.*)\\|$");
  private static final Pattern NAME = Pattern.compile("`(\\w+)`");
  private static final Pattern USE =
      Pattern.compile("fencegate\\.(\\w+)\\S* +-> fencegate\\.(\\w+)");

  /** A lease registers itself in its thread, and the service calls a grant back. */
  private static final Set<String> EXCEPTIONS =
      Set.of("Context uses Lease", "LeaseService uses Grant");

  @Test
  void noDependencyPointsUpwards() throws Exception {
    Map<String, String> layerOf = new LinkedHashMap<>();
    Map<String, List<String>> allowed = new HashMap<>();
    Set<String> above = new HashSet<>();
    for (MatchResult row : ROW.matcher(Files.readString(Path.of("README.md"))).results().toList()) {
      String layer = row.group(1);
      NAME.matcher(row.group(2)).results().forEach(name -> layerOf.put(name.group(1), layer));
      allowed.put(layer, List.of(row.group(3).strip().split(", ")));
      above.add(layer);
      assertTrue(
          allowed.get(layer).stream().noneMatch(above::contains), layer + " uses a layer above it");
    }
    try (var files = Files.list(Path.of("src/main/java/fencegate"))) {
      var names = files.map(file -> file.getFileName().toString().replace(".java", ""));
      assertEquals(
          new TreeSet<>(names.filter(name -> !name.equals("package-info")).toList()),
          new TreeSet<>(layerOf.keySet()));
    }

    var output = new StringWriter();
    var out = new PrintWriter(output);
    var classes = Path.of(Lease.class.getProtectionDomain().getCodeSource().getLocation().toURI());
    ToolProvider.findFirst("jdeps")
        .orElseThrow()
        .run(out, out, "-verbose:class", "-filter:none", classes.toString());
    List<MatchResult> uses = USE.matcher(output.toString()).results().toList();
    assertFalse(uses.isEmpty(), output.toString());
    List<String> order = List.copyOf(layerOf.keySet());
    var forbidden = new TreeSet<String>();
    for (MatchResult use : uses) {
      String from = layerOf.get(use.group(1));
      String to = layerOf.get(use.group(2));
      boolean isUpwards = order.indexOf(use.group(2)) < order.indexOf(use.group(1));
      if (isUpwards || !from.equals(to) && !allowed.get(from).contains(to)) {
        forbidden.add(use.group(1) + " uses " + use.group(2));
      }
    }
    assertEquals(EXCEPTIONS, forbidden);
  }
}
