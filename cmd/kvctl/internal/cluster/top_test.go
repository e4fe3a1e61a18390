package cluster

import (
	"bufio"
	"errors"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// TestTopPrintsHotKeys: hot keys have a table of their own, in which a binary key is quoted and a long one is cut.
func TestTopPrintsHotKeys(t *testing.T) {
	top := jsonapi.NewTop([]client.NodeTop{{Window: time.Second, Samples: []client.RequestSample{
		{Op: "get", Key: "users/7", User: "web", Calls: 70},
		{Op: "get", Key: "users/\xff\x1b", User: "web", Calls: 20},
		{Op: "get", Key: strings.Repeat("я", 100), User: "web", Calls: 10},
	}}})
	var out strings.Builder
	app := &cli.App{Stdout: bufio.NewWriter(&out)}
	if err := errors.Join(printTop(app, top), app.Stdout.Flush()); err != nil {
		t.Fatal(err)
	}
	want := regexp.MustCompile(`\nHOT KEY .*\nusers/7 +70 +70% .* web\n"users/\\xff\\x1b" +20 .*\nя{59}… +10 .*\n\nPREFIX `)
	if !want.MatchString(out.String()) {
		t.Errorf("got\n%s\nwant a match of %v", &out, want)
	}
}
