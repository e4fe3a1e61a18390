package cluster

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// readyTimeout is short, because a node responds without contacting its peers.
const readyTimeout = time.Second

// ReadyJSON is the JSON output of 'kvctl check ready'.
type ReadyJSON struct {
	Ready    bool     `json:"ready"`
	Problems []string `json:"problems"`
}

// checkReady queries only the nodes in --endpoints, because a container's health check concerns its own node. It does not
// use a client, which would also contact the other nodes.
func checkReady(a *cli.App, cmd *cobra.Command) error {
	timeout := readyTimeout
	if a.Timeout > 0 {
		timeout = a.Timeout
	}

	problems := []string{}
	for _, addr := range a.Endpoints {
		ctx, cancel := context.WithTimeout(cmd.Context(), timeout)
		if err := checkEndpoint(ctx, a, addr); err != nil {
			problems = append(problems, cli.OneLine(addr+": "+err.Error()))
		}
		cancel()
	}
	if err := cmd.Context().Err(); err != nil {
		return err
	}

	if err := printReady(a, problems); err != nil {
		return err
	}
	if len(problems) > 0 {
		return fmt.Errorf("%w: %d of %d endpoints are not ready", errUnhealthy, len(problems), len(a.Endpoints))
	}
	return nil
}

func printReady(a *cli.App, problems []string) error {
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(ReadyJSON{Ready: len(problems) == 0, Problems: problems})
	}

	if len(problems) == 0 {
		problems = []string{"ready"}
	}
	for _, p := range problems {
		if _, err := fmt.Fprintln(a.Stdout, p); err != nil {
			return err
		}
	}
	return nil
}

// checkEndpoint returns nil if the node at addr is ready.
func checkEndpoint(ctx context.Context, a *cli.App, addr string) error {
	creds, release, err := a.Credentials()
	if err != nil {
		return err
	}
	defer release()

	options := []grpc.DialOption{grpc.WithTransportCredentials(creds), grpc.WithNoProxy()}
	if a.Program.Dial != nil {
		options = append(options, grpc.WithContextDialer(a.Program.Dial))
	}
	conn, err := grpc.NewClient("passthrough:///"+addr, options...)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()

	resp, err := grpc_health_v1.NewHealthClient(conn).Check(ctx, &grpc_health_v1.HealthCheckRequest{})
	switch text := status.Convert(err).Message(); {
	case errors.Is(ctx.Err(), context.DeadlineExceeded):
		return errors.New("timed out")
	case strings.Contains(text, "server preface"): // text of a gRPC error
		return errors.New("not a kvd client port")
	case err != nil:
		return errors.New(cli.LastCause(text))
	case resp.Status != grpc_health_v1.HealthCheckResponse_SERVING:
		return errors.New("the node is not ready: see /readyz on its HTTP port for details")
	}
	return nil
}
