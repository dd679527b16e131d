package fencegate

import (
	"go/build"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// rooms names the internal packages that each one may import. An import of this one would be a cycle.
var rooms = map[string][]string{
	"guard":      {"lease", "drivers"},
	"service":    {"lease", "connection"},
	"connection": {"lease", "drivers"},
	"drivers":    {},
	"lease":      {},
}

func TestEachRoomKnowsOnlyThoseBelowIt(t *testing.T) {
	folders, _ := filepath.Glob("internal/*")
	if len(folders) != len(rooms) {
		t.Fatalf("the rooms are %v, but the table has %d", folders, len(rooms))
	}
	for room, below := range rooms {
		found, err := build.ImportDir(filepath.Join("internal", room), 0)
		if err != nil {
			t.Fatal(err)
		}
		for _, path := range found.Imports {
			_, other, isInternal := strings.Cut(path, "/internal/")
			if isInternal && !slices.Contains(below, other) {
				t.Errorf("%s imports %s", room, other)
			}
		}
	}
}
