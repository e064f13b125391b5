package io.streamkeeper.planner.sql;

import org.apache.flink.table.api.TableException;

/** The error for a program that uses the DataStream API. It names the call and the alternatives. */
public final class DataStreamError {
    private DataStreamError() {}

    /** The error for a call that needs the DataStream API. */
    public static TableException forCall(String call) {
        return new TableException(call + " needs the DataStream API, but Streamkeeper runs only Table API and SQL"
                + " programs. Read with from(), fromValues() or CREATE TABLE, transform with SQL and user-defined"
                + " functions, and write with executeInsert() or execute().collect(). Otherwise, keep this job on"
                + " Flink with `streamkeeper run --engine flink`, or port it to Streamkeeper's Rust DataStream API.");
    }

    /** The error for the method of Flink's API that the program is calling now. */
    public static TableException forCurrentCall() {
        String call = "This call";
        for (StackTraceElement frame : new Throwable().getStackTrace()) {
            String name = frame.getClassName();
            if (name.startsWith("org.apache.flink.")) {
                String type = name.substring(name.lastIndexOf('.') + 1).replaceFirst("Impl$", "");
                call = type + "." + frame.getMethodName() + "()";
            } else if (!name.startsWith("io.streamkeeper.planner.") && !name.startsWith("java.")) {
                break;
            }
        }
        return forCall(call);
    }
}
