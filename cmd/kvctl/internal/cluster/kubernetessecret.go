package cluster

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

const (
	// serviceAccountDir is where Kubernetes mounts a pod's credentials for its API.
	serviceAccountDir = "/var/run/secrets/kubernetes.io/serviceaccount"
	// maxStatusBytes limits how much of a rejection is quoted.
	maxStatusBytes = 4 << 10
)

func newKubernetesCreateSecret(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "create-secret NAME",
		Short: "Generate the credentials of a new cluster in a Secret",
		Long: "Store the files of 'kvctl cert create-key --users cluster.key' in a new Secret in the pod's namespace. An existing\n" +
			"Secret is kept. The pod's service account needs the permission to create Secrets.",
		Args: cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			host, port := a.Env["KUBERNETES_SERVICE_HOST"], a.Env["KUBERNETES_SERVICE_PORT"]
			if host == "" || port == "" {
				return cli.Usagef("this command runs only in a pod: elsewhere, use 'kvctl cert create-key --users' and kubectl")
			}

			created, err := createSecret(cmd.Context(), net.JoinHostPort(host, port), serviceAccountDir, args[0])
			if err != nil {
				return fmt.Errorf("create Secret %s: %w", args[0], err)
			}
			text := "kept the existing Secret " + args[0]
			if created {
				text = "created the Secret " + args[0] + ": the administrator connects with its cluster.crt and admin.token"
			}
			_, err = fmt.Fprintln(a.Stdout, text)
			return err
		},
	}
}

// createSecret creates a Secret with new credentials through the API server at addr, unless one of that name exists.
func createSecret(ctx context.Context, addr, accountDir, name string) (created bool, _ error) {
	namespace, namespaceErr := os.ReadFile(filepath.Join(accountDir, "namespace"))
	token, tokenErr := os.ReadFile(filepath.Join(accountDir, "token"))
	authority, authorityErr := os.ReadFile(filepath.Join(accountDir, "ca.crt"))
	if err := errors.Join(namespaceErr, tokenErr, authorityErr); err != nil {
		return false, fmt.Errorf("read the service account: %w", err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authority)

	files, err := cli.NewCredentials("cluster.key", true /* withUsers */)
	if err != nil {
		return false, err
	}
	data := map[string][]byte{}
	for _, f := range files {
		data[f.Name] = f.Data
	}
	body, err := json.Marshal(map[string]any{"metadata": map[string]string{"name": name}, "data": data})
	if err != nil {
		return false, err
	}

	ctx, cancel := context.WithTimeout(ctx, cli.DefaultTimeout)
	defer cancel()
	url := fmt.Sprintf("https://%s/api/v1/namespaces/%s/secrets", addr, namespace)
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		return false, err
	}
	req.Header.Set("Authorization", "Bearer "+string(token))
	req.Header.Set("Content-Type", "application/json")

	direct := http.Transport{DisableKeepAlives: true, TLSClientConfig: &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS12}}
	resp, err := direct.RoundTrip(req)
	if err != nil {
		return false, err
	}
	defer resp.Body.Close()

	switch resp.StatusCode {
	case http.StatusCreated:
		return true, nil
	case http.StatusConflict:
		return false, nil
	}
	status, err := io.ReadAll(io.LimitReader(resp.Body, maxStatusBytes))
	return false, errors.Join(fmt.Errorf("%s: %s", resp.Status, bytes.TrimSpace(status)), err)
}
