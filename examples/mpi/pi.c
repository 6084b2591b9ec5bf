/* Integrate 4 / (1 + x^2) from 0 to 1, with every n-th slice on each of n processes. */
#include <mpi.h>
#include <stdio.h>

int main(int argc, char **argv) {
    const long slices = 100000000;
    char node[MPI_MAX_PROCESSOR_NAME];
    int rank, size, length;
    double part = 0, total;

    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    MPI_Get_processor_name(node, &length);
    for (long slice = rank; slice < slices; slice += size) {
        double x = (slice + 0.5) / slices;
        part += 4 / (1 + x * x) / slices;
    }
    printf("%.6f from %s\n", part, node);
    MPI_Reduce(&part, &total, 1, MPI_DOUBLE, MPI_SUM, 0, MPI_COMM_WORLD);
    if (rank == 0) printf("pi is %.9f\n", total);
    return MPI_Finalize();
}
