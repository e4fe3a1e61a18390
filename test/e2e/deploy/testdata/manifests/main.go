// Command manifests checks manifests on stdin as the API server of Kubernetes does, and prints their kinds. Unknown fields
// are errors. Pods must satisfy the strictest of the Pod Security Standards, "restricted".
//
// It has its own module, so that kvd does not depend on the modules of Kubernetes.
package main

import (
	"errors"
	"fmt"
	"io"
	"os"

	appsv1 "k8s.io/api/apps/v1"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	policyv1 "k8s.io/api/policy/v1"
	rbacv1 "k8s.io/api/rbac/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer/json"
	"k8s.io/apimachinery/pkg/util/yaml"
	"k8s.io/pod-security-admission/api"
	"k8s.io/pod-security-admission/policy"
)

func main() {
	if err := check(os.Stdin); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func check(manifests io.ReadCloser) error {
	scheme := runtime.NewScheme()
	for _, add := range []func(*runtime.Scheme) error{
		appsv1.AddToScheme, batchv1.AddToScheme, corev1.AddToScheme, networkingv1.AddToScheme, policyv1.AddToScheme, rbacv1.AddToScheme,
	} {
		if err := add(scheme); err != nil {
			return err
		}
	}

	decoder := json.NewSerializerWithOptions(json.DefaultMetaFactory, scheme, scheme, json.SerializerOptions{Yaml: true, Strict: true})
	documents := yaml.NewDocumentDecoder(manifests)
	buf := make([]byte, 1<<20)
	for {
		n, err := documents.Read(buf)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		object, kind, err := decoder.Decode(buf[:n], nil, nil)
		if err != nil {
			return err
		}

		var pod *corev1.PodTemplateSpec
		switch o := object.(type) {
		case *appsv1.StatefulSet:
			pod = &o.Spec.Template
		case *appsv1.Deployment:
			pod = &o.Spec.Template
		case *batchv1.Job:
			pod = &o.Spec.Template
		case *batchv1.CronJob:
			pod = &o.Spec.JobTemplate.Spec.Template
		}

		if pod != nil {
			if err := checkRestricted(pod); err != nil {
				return err
			}
		}
		fmt.Println(kind.Kind)
	}
}

// checkRestricted returns an error if a pod violates the standard.
func checkRestricted(pod *corev1.PodTemplateSpec) error {
	checks, err := policy.NewEvaluator(policy.DefaultChecks(), nil)
	if err != nil {
		return err
	}
	level := api.LevelVersion{Level: api.LevelRestricted, Version: api.LatestVersion()}
	if result := policy.AggregateCheckResults(checks.EvaluatePod(level, &pod.ObjectMeta, &pod.Spec)); !result.Allowed {
		return fmt.Errorf("the pod violates the standard: %s", result.ForbiddenDetail())
	}
	return nil
}
