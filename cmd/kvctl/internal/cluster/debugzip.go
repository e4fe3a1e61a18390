package cluster

import (
	"archive/zip"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// reportCommands are the kvctl commands whose output goes into the archive.
var reportCommands = []string{
	"version", "status", "ring", "check health", "node list", "shard list", "plan", "policy", "upgrade status",
}

// nodePages are fetched from each node's HTTP port. If the first one fails, the node is considered unreachable.
var nodePages = []struct {
	file, path string
	// redact removes user data. It is nil for pages that have none.
	redact func([]byte) []byte
}{
	{"version.json", versionPath, nil},
	{"live.txt", "/livez", hideQuoted},
	{"ready.txt", "/readyz", hideQuoted},
	{"settings.json", "/debug/settings", nil},
	// The node redacts its log.
	{"log.txt", "/debug/log", nil},
	{"metrics.txt", "/metrics", hidePrefixLabels},
	// Profiles have addresses and sizes, but not the contents of memory.
	{"goroutines.txt", "/debug/pprof/goroutine?debug=2", nil},
	{"heap.pprof", "/debug/pprof/heap", nil},
}

const debugReadme = `Diagnostic data for a kvd bug report.

cluster/  output of kvctl commands
nodes/    each node's settings, logs, metrics and profiles

These files include node names, addresses, user names and backup locations, but no keys, values or lock names.
`

// debugArchive is the zip file that 'kvctl debug zip' writes.
type debugArchive struct {
	zip       *zip.Writer
	nodePages *pageReader
	missing   []string // a line for each file that is missing, with the reason
}

// writeDebugZip writes an archive about the cluster and its nodes, and returns the IDs of the unreachable ones.
func writeDebugZip(ctx context.Context, a *cli.App, w io.Writer, m *client.Map) (unreachable []string, err error) {
	pages, err := openPages(a, m.ClusterID)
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
	z.missing = append(z.missing, fmt.Sprintf("%s: %s\n", item, hideQuoted([]byte(cli.OneLine(reason)))))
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

	return z.add(name, hideQuotedInJSON(stdout.Bytes()))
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

		if page.redact != nil {
			content = page.redact(content)
		}
		if err := z.add(name, content); err != nil {
			return true, err
		}
	}
	return true, nil
}
