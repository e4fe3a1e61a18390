package faults

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/test/harness/workload"
)

// recipeClients do the work of workload.Recipes, and take backups.
type recipeClients interface {
	notifyFaultsEnded() error // after this call, each client must be served
	stopAndCheck() error      // stops the work and checks the results
}

// startRecipes starts the clients. In tests of upgrades, every other seed uses the released client library.
func (r *round) startRecipes(x *faultTarget, work *workload.Registers, lists *workload.Lists) (recipeClients, error) {
	if r.isUpgrade && r.seed%2 == 0 {
		return startReleasedClients(x)
	}
	g := &localClients{x: x, work: workload.Recipes{Recorder: &r.recorder, Seed: r.seed, Connect: x.connect}}
	g.work.Start(x.t.Context())
	x.t.Cleanup(g.work.Stop) // needed if the run ends before stopAndCheck
	g.startBackups(r, work, lists)
	return g, nil
}

// localClients run in the test process. The recorder of the round checks whether they were served.
type localClients struct {
	x             *faultTarget
	work          workload.Recipes
	backups       *workload.Backups
	stop          context.CancelFunc
	backupClients sync.WaitGroup
}

// startBackups starts to take backups while all clients write.
func (g *localClients) startBackups(r *round, work *workload.Registers, lists *workload.Lists) {
	g.backups = &workload.Backups{
		Recorder:    &r.recorder,
		Archive:     archive.New(archive.FolderStore(g.x.t.TempDir())),
		Registers:   work,
		Lists:       lists,
		Pause:       2 * time.Second,
		CallTimeout: maxRecoveryTime, // the host may be busy; package sim checks how long a backup takes
	}
	g.backups.Bank, g.backups.Rooms = g.work.CheckableAnytime()
	ctx, stop := context.WithCancel(g.x.t.Context())
	g.stop = stop
	creator, follower := g.x.connect(client.Config{}), g.x.connect(client.Config{})
	g.backupClients.Go(func() { g.backups.Run(ctx, creator, rand.New(rand.NewPCG(r.seed, 800))) })
	g.backupClients.Go(func() { g.backups.Follow(ctx, follower, rand.New(rand.NewPCG(r.seed, 801))) })
	g.x.t.Cleanup(func() { stop(); g.backupClients.Wait() })
}

func (g *localClients) notifyFaultsEnded() error { return nil }

func (g *localClients) stopAndCheck() error {
	g.work.Stop()
	ctx, cancel := context.WithTimeout(g.x.t.Context(), maxRecoveryTime)
	defer cancel()
	cl := g.x.connect(client.Config{})
	g.stop()
	g.backupClients.Wait()
	err := errors.Join(g.backups.Check(ctx, cl), g.work.Check(ctx, cl))
	g.x.t.Log(g.backups)
	g.x.t.Log(&g.work)
	return err
}

// releasedClients run in another process, which uses the released client library.
type releasedClients struct {
	x      *faultTarget
	cmd    *exec.Cmd
	input  io.WriteCloser
	output strings.Builder
}

func startReleasedClients(x *faultTarget) (*releasedClients, error) {
	g := &releasedClients{x: x}
	g.cmd = exec.CommandContext(x.t.Context(), filepath.Join(filepath.Dir(x.releasedProgram), "recipeclient"))
	for _, addr := range x.cluster.Endpoints() {
		g.cmd.Args = append(g.cmd.Args, addr+"="+x.proxies[addr])
	}
	g.cmd.Stdout, g.cmd.Stderr = &g.output, &g.output
	var err error
	g.input, err = g.cmd.StdinPipe()
	if err == nil {
		err = g.cmd.Start()
	}
	if err != nil {
		return nil, fmt.Errorf("start released clients: %w", err)
	}
	// Reap the process if the run ends before stopAndCheck. The context has killed it then.
	x.t.Cleanup(func() { _ = g.cmd.Wait() })
	return g, nil
}

func (g *releasedClients) notifyFaultsEnded() error {
	if _, err := g.input.Write([]byte("\n")); err != nil {
		return fmt.Errorf("signal the end of the faults to the released clients: %w", err)
	}
	return nil
}

func (g *releasedClients) stopAndCheck() error {
	_ = g.input.Close() // the process reports errors
	if err := g.cmd.Wait(); err != nil {
		return fmt.Errorf("released clients: %w:\n%s", err, &g.output)
	}
	g.x.t.Logf("released clients: %s", &g.output)
	return nil
}
