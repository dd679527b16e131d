package fencegate;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.util.List;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

class PreambleTest {
  @ParameterizedTest
  @CsvSource(
      delimiter = '|',
      quoteCharacter = '"',
      textBlock =
          """
          LOCK t; delete from t; lock u                | LOCK t
          set a.b = '?;'; lock t; set role r; select 1 | set a.b = '?;'; lock t
          begin isolation level serializable; select 1 | begin isolation level serializable
          lock t; commit; lock u; select 1             | lock t
          set role r; select 1                         | ""
          set a.b = ?; lock t; select 1                | ""
          set a.b = '\\''; commit; --'; lock t          | ""
          """)
  void endsWithTheLastCommandThatHasToPrecedeTheSnapshot(String script, String preamble) {
    assertEquals(
        preamble, Preamble.join(Preamble.read(List.of(script)).stream()).replace("\n", ""));
  }
}
