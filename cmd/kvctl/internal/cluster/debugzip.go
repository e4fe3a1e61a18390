package cluster

import (
	"archive/zip"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/view"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// reportCommands are the kvctl commands whose output goes into the archive. Only plan can print keys: see hideKeys.
var reportCommands = []string{
	"version", "status", "ring", "check health", "node list", "shard list", "plan", "policy", "upgrade status",
}

// nodePages are fetched from each node's HTTP port. If the first one fails, the node is considered unreachable.
var nodePages = []struct{ file, path string }{
	{"version.json", "/version"},
	{"live.txt", "/livez"},
	{"ready.txt", "/readyz"},
	{"settings.json", "/debug/settings"},
	{"log.txt", "/debug/log"},
	{"metrics.txt", "/metrics"},
	{"goroutines.txt", "/debug/pprof/goroutine?debug=2"},
	{"heap.pprof", "/debug/pprof/heap"},
}

const debugReadme = `Diagnostic data for a kvd bug report.

cluster/  output of kvctl commands
nodes/    each node's settings, logs, metrics and profiles

These files include node names and addresses, but no keys, values or lock names.
`

// debugArchive is the zip file that 'kvctl debug zip' writes.
type debugArchive struct {
	zip       *zip.Writer
	nodePages *pageReader
	missing   []string // a line for each file that is missing, with the reason
}

// writeDebugZip writes an archive about the cluster and its nodes, and returns the IDs of the unreachable ones.
func writeDebugZip(ctx context.Context, a *cli.App, w io.Writer, m *client.Map) (unreachable []string, err error) {
	pages, err := openPages(a)
	if err != nil {
		return nil, err
	}
	defer pages.Close()
	archive := &debugArchive{zip: zip.NewWriter(w), nodePages: pages}

	progress := cli.NewProgress(a.Stderr)
	defer progress.Clear()
	showSource := func(source string) {
		if cli.IsTerminal(a.Stderr) {
			progress.ShowMessage("collecting from " + source)
		}
	}

	showSource("the cluster")
	for _, command := range reportCommands {
		if err := addCommandOutput(ctx, a, archive, command); err != nil {
			return nil, err
		}
	}

	unreachable = []string{}
	for i, n := range m.Nodes {
		showSource(fmt.Sprintf("node %s (%d of %d)", n.ID, i+1, len(m.Nodes)))
		reachable, err := archive.addNode(ctx, n)
		if err != nil {
			return nil, err
		}
		if !reachable {
			unreachable = append(unreachable, n.ID)
		}
	}
	// Cancellation aborts the archive, but a timeout keeps what has been collected so far.
	if errors.Is(ctx.Err(), context.Canceled) {
		return nil, ctx.Err()
	}

	text := debugReadme
	if len(archive.missing) > 0 {
		text += "\nMissing:\n" + strings.Join(archive.missing, "")
	}
	if err := archive.add("README.txt", []byte(text)); err != nil {
		return nil, err
	}
	return unreachable, archive.zip.Close()
}

func (z *debugArchive) add(name string, content []byte) error {
	w, err := z.zip.CreateHeader(&zip.FileHeader{Name: name, Method: zip.Deflate, Modified: time.Now()})
	if err != nil {
		return err
	}
	_, err = w.Write(content)
	return err
}

func (z *debugArchive) addMissing(item, reason string) {
	z.missing = append(z.missing, fmt.Sprintf("%s: %s\n", item, cli.OneLine(reason)))
}

// addCommandOutput adds what a kvctl command prints with -o json.
func addCommandOutput(ctx context.Context, a *cli.App, z *debugArchive, command string) error {
	name := "cluster/" + strings.ReplaceAll(command, " ", "-") + ".json"
	args := append(strings.Fields(command), "-o", cli.OutputJSON, "--timeout", pageTimeout.String())
	var stdout, stderr bytes.Buffer
	exitStatus := a.Program.Run(ctx, args, nil /* stdin */, &stdout, &stderr, a.SubprocessEnv("KVD_"))
	if exitStatus != cli.ExitOK {
		z.addMissing(name, stderr.String())
	}

	content := stdout.Bytes()
	if command == "plan" {
		content = hideKeys(content)
	}
	return z.add(name, content)
}

// hideKeys redacts the output of 'kvctl plan', whose explanations of overloaded shards contain keys.
func hideKeys(plan []byte) []byte {
	var p view.Plan
	if json.Unmarshal(plan, &p) != nil {
		return nil // the command failed
	}

	for i := range p.Open {
		if m := &p.Open[i]; m.Slots > 0 && m.ToShard == 0 {
			m.Why = "a single key or {tag} accounts for most of its load"
		}
	}
	hidden, _ := json.MarshalIndent(p, "", "  ") // cannot fail: p was decoded from JSON
	return append(hidden, '\n')
}

// addNode adds a node's pages, and reports whether the node is reachable.
func (z *debugArchive) addNode(ctx context.Context, n client.MapNode) (reachable bool, err error) {
	for i, page := range nodePages {
		name := "nodes/" + n.ID + "/" + page.file
		content, err := z.nodePages.page(ctx, n, page.path)
		switch {
		case err != nil && i == 0:
			z.addMissing("node "+n.ID, err.Error())
			return false, nil
		case err != nil:
			z.addMissing(name, err.Error())
			continue
		}

		if err := z.add(name, content); err != nil {
			return true, err
		}
	}
	return true, nil
}
